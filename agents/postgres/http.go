package postgres

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
)

// Report describes one server. Scripts rely on its JSON: fields may only be added.
type Report struct {
	Shard shard.ID `json:"shard"`
	Port  int      `json:"port"`
	// State is primary, standby (it streams from the leader), observer (likewise, but it never leads), promoting,
	// connecting, cloning, rewinding, fenced, unresponsive (it accepts no connections or logins, or its disk hangs),
	// stopped or released.
	State    string   `json:"state"`
	Epoch    uint64   `json:"epoch"`
	Timeline uint64   `json:"timeline"`
	LSN      string   `json:"lsn"`
	LagBytes int64    `json:"lag_bytes"` // WAL that a standby has not replayed
	Paused   bool     `json:"paused"`
	Warnings []string `json:"warnings,omitempty"`
	// ReplayDelaySeconds is the replay_delay of an observer, if it is in effect.
	ReplayDelaySeconds float64 `json:"replay_delay_seconds,omitempty"`

	lsn uint64
}

var states = []string{
	"primary", "standby", "observer", "promoting", "connecting", "cloning", "rewinding", "fenced",
	"unresponsive", "stopped", "released",
}

// Reports describes the servers of this node, in the order of their shards.
func (a *Agent) Reports() []Report {
	all := []Report{}
	for _, m := range a.allCopies() {
		if m.local.State.Load().Phase != local.Absent {
			all = append(all, m.report())
		}
	}
	return all
}

func (m *managedCopy) report() Report {
	st, o := m.local.State.Load(), m.local.Observed.Load()
	at := o.Held.Position
	r := Report{
		Shard:    m.local.ID,
		Port:     m.local.Port,
		State:    o.Activity,
		Epoch:    uint64(st.Epoch),
		Timeline: uint64(at.Epoch),
		LSN:      wal.FormatLSN(at.Offset),
		Paused:   st.Paused,
		Warnings: m.local.Status().Warnings,
		lsn:      at.Offset,
	}
	if st.Delayed {
		r.ReplayDelaySeconds = m.local.Cfg.ReplayDelay.Seconds()
	}
	diskStalls := m.local.Disks.Check() != nil // if so, the cases that read files must not be reached
	switch p := m.local.Leadership.Load(); {
	case st.Released:
		r.State = "released"
	case o.Logins.RefusesAll, p != nil && p.DiskHung.Load():
		r.State = "unresponsive"
	case diskStalls && p.Serves(): // a load balancer would end the sessions, and has no other primary yet
		r.State = "primary"
	case diskStalls, m.local.IsHung(), (p != nil || o.Streaming) && m.local.Server.IsStopping():
		r.State = "unresponsive"
	case p.Serves():
		r.State = "primary"
	case p != nil && !p.Established.Load():
		r.State = "promoting"
	case o.Streaming && m.local.IsObserver():
		r.State = "observer"
		r.LagBytes = o.Lag
	case o.Streaming:
		r.State = "standby"
		r.LagBytes = o.Lag
	case p == nil && r.State != "": // report the standby's activity, such as "cloning"
	case m.local.Server.Running():
		r.State = "fenced"
	default:
		r.State = "stopped"
	}
	return r
}

// Handler returns the read-only HTTP API: health checks with Patroni's paths, /status and /metrics. A health check
// applies to shard 0, unless the query has ?shard=N.
func (a *Agent) Handler() http.Handler {
	mux := http.NewServeMux()
	primary := func(r Report, _ int64) bool { return r.State == "primary" }
	standby := func(r Report, maxLag int64) bool { return r.State == "standby" && r.LagBytes <= maxLag }
	either := func(r Report, maxLag int64) bool { return primary(r, maxLag) || standby(r, maxLag) }
	observer := func(r Report, maxLag int64) bool { return r.State == "observer" && r.LagBytes <= maxLag }
	healthy := func(r Report, maxLag int64) bool { return either(r, maxLag) || observer(r, maxLag) }
	for path, passes := range map[string]func(Report, int64) bool{
		"/{$}":        primary,
		"/primary":    primary,
		"/leader":     primary,
		"/read-write": primary,
		"/replica":    standby,
		"/read-only":  either,
		"/observer":   observer,
		"/readiness":  healthy,
		"/health":     healthy,
	} {
		mux.HandleFunc(path, func(w http.ResponseWriter, req *http.Request) { a.serveHealthCheck(w, req, passes) })
	}
	mux.HandleFunc("/liveness", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("GET /status", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, http.StatusOK, a.Reports())
	})
	metrics := prometheus.NewRegistry()
	metrics.MustRegister(prometheus.CollectorFunc(a.collect))
	mux.Handle("GET /metrics", promhttp.HandlerFor(metrics, promhttp.HandlerOpts{}))
	return mux
}

func (a *Agent) serveHealthCheck(w http.ResponseWriter, req *http.Request, passes func(r Report, maxLag int64) bool) {
	id, err := strconv.ParseUint(cmp.Or(req.FormValue("shard"), "0"), 10, 32)
	maxLag, ok := parseBytes(cmp.Or(req.FormValue("lag"), "1024TB"))
	if err != nil || !ok {
		http.Error(w, "want ?shard=NUMBER and ?lag=SIZE, such as 10MB", http.StatusBadRequest)
		return
	}
	all := a.Reports()
	switch i := slices.IndexFunc(all, func(r Report) bool { return r.Shard == shard.ID(id) }); {
	case i < 0:
		http.Error(w, fmt.Sprintf("this node has no copy of shard %d", id), http.StatusServiceUnavailable)
	case passes(all[i], maxLag):
		writeJSON(w, http.StatusOK, all[i])
	default:
		writeJSON(w, http.StatusServiceUnavailable, all[i])
	}
}

// parseBytes parses a size with one of PostgreSQL's units.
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

func (a *Agent) collect(metrics chan<- prometheus.Metric) {
	for _, r := range a.Reports() {
		gauge := func(name, help string, value float64, labels prometheus.Labels) {
			labels["group"], labels["shard"] = a.cfg.Group, fmt.Sprint(r.Shard)
			metrics <- prometheus.MustNewConstMetric(prometheus.NewDesc("cairn_postgres_"+name, help, nil, labels),
				prometheus.GaugeValue, value)
		}
		for _, s := range states {
			gauge("state", "1 for the present state of the server.",
				map[bool]float64{true: 1}[s == r.State], prometheus.Labels{"state": s})
		}
		gauge("epoch", "Latest epoch that the copy has accepted.", float64(r.Epoch), prometheus.Labels{})
		gauge("timeline", "Timeline of the server.", float64(r.Timeline), prometheus.Labels{})
		gauge("lsn_bytes", "End of the WAL that the server has flushed.", float64(r.lsn), prometheus.Labels{})
		gauge("lag_bytes", "WAL of the leader that a streaming standby has not replayed.",
			float64(r.LagBytes), prometheus.Labels{})
		gauge("warnings", "Number of warnings in /status.", float64(len(r.Warnings)), prometheus.Labels{})
	}
}
