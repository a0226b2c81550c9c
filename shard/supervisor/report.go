package supervisor

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

var sharedStates = []string{
	health.StatePrimary, health.StateStandby, health.StateObserver, health.StatePromoting, health.StateConnecting,
	health.StateCloning, health.StateFenced, health.StateUnresponsive, health.StateStopped,
}

// reporter serves the read-only HTTP API of an agent.
type reporter struct {
	reports func() []health.Report
	prefix  string // of the metrics
	group   string
	states  []string
}

// Handler returns the read-only HTTP API that Main serves at Config.HTTP: /status, /metrics, and health checks with
// Patroni's paths, such as /primary, /replica and /health. A health check applies to shard 0, unless the query has
// ?shard=N. With ?lag=SIZE, a standby that lags further fails the check.
func (c *Config) Handler(reports func() []health.Report) http.Handler {
	return c.newReporter(reports).handler()
}

func (c *Config) newReporter(reports func() []health.Report) reporter {
	return reporter{
		reports: reports,
		prefix:  "cairn_" + c.profile.Name + "_",
		group:   c.Group,
		states:  slices.Concat(sharedStates, c.profile.States),
	}
}

func (h reporter) handler() http.Handler {
	mux := http.NewServeMux()
	for path, states := range map[string][]string{
		"/{$}":        {health.StatePrimary},
		"/primary":    {health.StatePrimary},
		"/leader":     {health.StatePrimary},
		"/read-write": {health.StatePrimary},
		"/replica":    {health.StateStandby},
		"/read-only":  {health.StatePrimary, health.StateStandby},
		"/observer":   {health.StateObserver},
		"/readiness":  {health.StatePrimary, health.StateStandby, health.StateObserver},
		"/health":     {health.StatePrimary, health.StateStandby, health.StateObserver},
	} {
		mux.HandleFunc(path, func(w http.ResponseWriter, req *http.Request) { h.serveHealthCheck(w, req, states) })
	}
	mux.HandleFunc("/liveness", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("GET /status", func(w http.ResponseWriter, _ *http.Request) { writeJSON(w, http.StatusOK, h.all()) })
	metrics := prometheus.NewRegistry()
	metrics.MustRegister(prometheus.CollectorFunc(h.collect))
	metrics.MustRegister(processCollectors()...)
	mux.Handle("GET /metrics", promhttp.HandlerFor(metrics, promhttp.HandlerOpts{}))
	return mux
}

// processCollectors describe the agent itself. Unlike the default series of the heap, go_gc_heap_live_bytes does not
// include garbage.
func processCollectors() []prometheus.Collector {
	liveHeap := collectors.GoRuntimeMetricsRule{Matcher: regexp.MustCompile(`^/gc/heap/live:bytes$`)}
	return []prometheus.Collector{
		collectors.NewGoCollector(collectors.WithGoCollectorRuntimeMetrics(liveHeap)),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}),
	}
}

// all returns the reports in the order of their shards. The result is never nil, so its JSON is an array.
func (h reporter) all() []health.Report {
	all := append([]health.Report{}, h.reports()...)
	slices.SortFunc(all, func(x, y health.Report) int { return cmp.Compare(x.Shard, y.Shard) })
	return all
}

func (h reporter) serveHealthCheck(w http.ResponseWriter, req *http.Request, states []string) {
	id, err := strconv.ParseUint(cmp.Or(req.FormValue("shard"), "0"), 10, 32)
	maxLag, ok := parseBytes(cmp.Or(req.FormValue("lag"), "1024TB"))
	if err != nil || !ok {
		http.Error(w, "want ?shard=NUMBER and ?lag=SIZE, such as 10MB", http.StatusBadRequest)
		return
	}
	all := h.reports()
	switch i := slices.IndexFunc(all, func(r health.Report) bool { return r.Shard == shard.ID(id) }); {
	case i < 0:
		http.Error(w, fmt.Sprintf("this node has no copy of shard %d", id), http.StatusServiceUnavailable)
	case slices.Contains(states, all[i].State) && (all[i].State == health.StatePrimary || all[i].LagBytes <= maxLag):
		writeJSON(w, http.StatusOK, all[i])
	default:
		writeJSON(w, http.StatusServiceUnavailable, all[i])
	}
}

// parseBytes parses a size with one of the units that Patroni's health checks accept.
func parseBytes(s string) (int64, bool) {
	var n uint32
	var unit string
	fields, _ := fmt.Sscanf(s, "%d%s", &n, &unit) // the unit is optional
	i := slices.Index([]string{"B", "kB", "MB", "GB", "TB"}, cmp.Or(unit, "B"))
	return int64(n) << (10 * max(i, 0)), fields > 0 && i >= 0
}

func writeJSON(w http.ResponseWriter, code int, v any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	_ = json.NewEncoder(w).Encode(v) // the client may have gone
}

func (h reporter) collect(metrics chan<- prometheus.Metric) {
	for _, r := range h.reports() {
		add := func(kind prometheus.ValueType, name, help string, value float64, labels prometheus.Labels) {
			labels["group"], labels["shard"] = h.group, fmt.Sprint(r.Shard)
			metrics <- prometheus.MustNewConstMetric(prometheus.NewDesc(h.prefix+name, help, nil, labels), kind, value)
		}
		gauge := func(name, help string, value float64, labels prometheus.Labels) {
			add(prometheus.GaugeValue, name, help, value, labels)
		}
		states := map[string]float64{}
		for _, s := range h.states {
			states[s] = 0
		}
		states[r.State] = 1
		for s, value := range states {
			gauge("state", "1 for the present state of the server.", value, prometheus.Labels{"state": s})
		}
		gauge("epoch", "Latest epoch that the copy has accepted.", float64(r.Epoch), prometheus.Labels{})
		gauge("lag_bytes", "Log of the leader that a standby has not applied.",
			float64(r.LagBytes), prometheus.Labels{})
		gauge("warnings", "Number of warnings in /status.", float64(len(r.Warnings)), prometheus.Labels{})
		for _, f := range r.Fields {
			if f.IsCounter {
				add(prometheus.CounterValue, f.Metric, f.Help, f.Value, prometheus.Labels{})
			} else if f.Metric != "" {
				gauge(f.Metric, f.Help, f.Value, prometheus.Labels{})
			}
		}
	}
}
