package postgres

import (
	"net/http"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

// Report describes one server. Besides the states of every agent, it may be rewinding or released. It is also
// unresponsive if it accepts no logins.
type Report = health.Report

// Reports describes the servers of this node, in the order of their shards.
func (a *Agent) Reports() []Report {
	all := []Report{}
	for _, m := range a.allCopies() {
		if m.local.State().Phase != durable.Absent {
			all = append(all, m.report())
		}
	}
	return all
}

// Handler returns the health checks, /status and /metrics.
func (a *Agent) Handler() http.Handler { return a.cfg.Handler(a.Reports) }

func (m *managedCopy) report() Report {
	st, o := m.local.State(), m.local.Observed()
	at := o.Held.Position
	r := Report{
		Shard:    m.local.ID(),
		Port:     m.local.Port(),
		State:    o.Activity,
		Epoch:    uint64(st.Epoch),
		Paused:   st.Paused,
		Warnings: m.local.Status().Conditions.Warnings(),
		Fields: []health.Field{
			{Key: "timeline", Value: float64(at.Epoch), Metric: "timeline", Help: "Timeline of the server."},
			{
				Key:    "lsn",
				Value:  float64(at.Offset),
				Text:   wal.FormatLSN(at.Offset),
				Metric: "lsn_bytes",
				Help:   "End of the WAL that the server has flushed.",
			},
		},
	}
	if st.Delayed {
		delay := health.Field{Key: "replay_delay_seconds", Value: m.local.Config().ReplayDelay.Seconds()}
		r.Fields = append(r.Fields, delay)
	}
	diskStalls := m.local.Disks().Check() != nil // if so, the cases that read files must not be reached
	switch p := m.local.Leadership(); {
	case st.Released:
		r.State = "released"
	case o.Logins.RefusesAll, p != nil && p.DiskHung.Load():
		r.State = health.StateUnresponsive
	case diskStalls && p.Serves(): // a load balancer would end the sessions, and has no other primary yet
		r.State = health.StatePrimary
	case diskStalls, m.local.IsHung(), (p != nil || o.Streaming) && m.local.Server().IsStopping():
		r.State = health.StateUnresponsive
	case p.Serves():
		r.State = health.StatePrimary
	case p != nil && !p.Established.Load():
		r.State = health.StatePromoting
	case o.Streaming && m.local.IsObserver():
		r.State = health.StateObserver
		r.LagBytes = o.Lag
	case o.Streaming:
		r.State = health.StateStandby
		r.LagBytes = o.Lag
	case p == nil && r.State != "": // report the standby's activity, such as "cloning"
	case m.local.Server().Running():
		r.State = health.StateFenced
	default:
		r.State = health.StateStopped
	}
	return r
}
