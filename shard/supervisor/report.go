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
)

// The values of Report.State that all databases share. Only the first three pass a health check.
const (
	StatePrimary      = "primary"      // the server may serve writes now
	StateStandby      = "standby"      // the server receives the leader's log
	StateObserver     = "observer"     // like a standby, but the copy never leads
	StatePromoting    = "promoting"    // the copy was chosen to lead, and does not serve yet
	StateConnecting   = "connecting"   // the copy is to follow a leader, and receives nothing yet
	StateCloning      = "cloning"      // the copy receives all data
	StateFenced       = "fenced"       // the server runs, but neither leads nor follows
	StateUnresponsive = "unresponsive" // the server or its disk does not answer
	StateStopped      = "stopped"      // no server runs
)

var sharedStates = []string{
	StatePrimary, StateStandby, StateObserver, StatePromoting, StateConnecting, StateCloning, StateFenced,
	StateUnresponsive, StateStopped,
}

// Report describes one server to operators and load balancers. The health checks, /status, /metrics and the command
// status are all derived from it. Scripts rely on its JSON, so fields may only be added.
type Report struct {
	Shard shard.ID `json:"shard"`
	Port  int      `json:"port"`
	// State is one of the constants above, or one of Database.States.
	State string `json:"state"`
	// Epoch is the latest epoch that the copy has accepted.
	Epoch uint64 `json:"epoch"`
	// LagBytes is the part of the leader's log that a standby or an observer has not applied.
	LagBytes int64    `json:"lag_bytes"`
	Paused   bool     `json:"paused"`
	Warnings []string `json:"warnings,omitempty"`
	// Fields has the copy's position (see PositionField), and whatever else the database reports. In JSON, they follow
	// the other fields in the same object. Decoding ignores them.
	Fields []Field `json:"-"`
}

// Field is a number in a Report that only some databases have.
type Field struct {
	Key   string // in JSON, and in Program.Columns
	Value float64
	Text  string // if set, JSON and tables show this text instead of Value
	// Metric is the name of the gauge for Value, without the agent's prefix, and Help describes it. Both are optional.
	Metric, Help string
}

// PositionField returns the field "position", for a database that has no special term for the offset in its log.
func PositionField(offset uint64) Field {
	return Field{Key: "position", Value: float64(offset), Metric: "position", Help: "Offset of the copy in the log."}
}

// MarshalJSON implements json.Marshaler.
func (r Report) MarshalJSON() ([]byte, error) {
	type withoutMethods Report
	object, err := json.Marshal(withoutMethods(r))
	if err != nil {
		return nil, err
	}
	for _, f := range r.Fields {
		var value any = f.Value
		if f.Text != "" {
			value = f.Text
		}
		member, err := json.Marshal(map[string]any{f.Key: value})
		if err != nil {
			return nil, err
		}
		object[len(object)-1] = ','
		object = append(object, member[1:]...)
	}
	return object, nil
}

// reporter serves the read-only HTTP API of an agent.
type reporter struct {
	reports func() []Report
	prefix  string // of the metrics
	group   string
	states  []string
}

// Handler returns the read-only HTTP API that Main serves at Config.HTTP: /status, /metrics, and health checks with
// Patroni's paths, such as /primary, /replica and /health. A health check applies to shard 0, unless the query has
// ?shard=N. With ?lag=SIZE, a standby that lags further fails the check.
func (c *Config) Handler(reports func() []Report) http.Handler {
	return c.newReporter(reports).handler()
}

func (c *Config) newReporter(reports func() []Report) reporter {
	return reporter{
		reports: reports,
		prefix:  "cairn_" + c.database.Name + "_",
		group:   c.Group,
		states:  slices.Concat(sharedStates, c.database.States),
	}
}

func (h reporter) handler() http.Handler {
	mux := http.NewServeMux()
	for path, states := range map[string][]string{
		"/{$}":        {StatePrimary},
		"/primary":    {StatePrimary},
		"/leader":     {StatePrimary},
		"/read-write": {StatePrimary},
		"/replica":    {StateStandby},
		"/read-only":  {StatePrimary, StateStandby},
		"/observer":   {StateObserver},
		"/readiness":  {StatePrimary, StateStandby, StateObserver},
		"/health":     {StatePrimary, StateStandby, StateObserver},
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
func (h reporter) all() []Report {
	all := append([]Report{}, h.reports()...)
	slices.SortFunc(all, func(x, y Report) int { return cmp.Compare(x.Shard, y.Shard) })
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
	switch i := slices.IndexFunc(all, func(r Report) bool { return r.Shard == shard.ID(id) }); {
	case i < 0:
		http.Error(w, fmt.Sprintf("this node has no copy of shard %d", id), http.StatusServiceUnavailable)
	case slices.Contains(states, all[i].State) && (all[i].State == StatePrimary || all[i].LagBytes <= maxLag):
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
		gauge := func(name, help string, value float64, labels prometheus.Labels) {
			labels["group"], labels["shard"] = h.group, fmt.Sprint(r.Shard)
			metrics <- prometheus.MustNewConstMetric(prometheus.NewDesc(h.prefix+name, help, nil, labels),
				prometheus.GaugeValue, value)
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
			if f.Metric != "" {
				gauge(f.Metric, f.Help, f.Value, prometheus.Labels{})
			}
		}
	}
}
