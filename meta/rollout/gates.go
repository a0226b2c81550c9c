package rollout

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
)

// Latency and error rate are compared twice: a node with the unreserved nodes at the same time, which cancels changes
// of the load, and that ratio with its value before the change, which cancels differences between nodes. This is the
// method of difference in differences.

// window collects the heartbeats of all nodes for a while. Each covers about a second.
type window struct {
	since   base.Instant
	samples map[uint64][]traffic
}

// traffic describes the requests that a node served. Its zero value means none.
type traffic struct {
	requests float64
	latency  time.Duration
	errors   float64 // share of the requests
}

// score counts the windows of a node in the batch.
type score struct {
	good, bad int
	last      string // describes the last window
}

func newWindow(now base.Instant) window { return window{now, map[uint64][]traffic{}} }

// latency returns that of the database, or else that of Cairn's own writes; 0 if there were no requests.
func latency(l *metapb.NodeLoad) time.Duration {
	micros := l.GetDatabaseMicros()
	if !l.GetHasDatabase() {
		micros = l.GetPutMicros()
	}
	return time.Duration(micros) * time.Microsecond
}

func (w window) add(h *metapb.HeartbeatRequest) {
	if took := latency(h.Load); took > 0 {
		samples := w.samples[h.NodeId]
		w.samples[h.NodeId] = append(samples[max(0, len(samples)+1-maxSamples):], traffic{
			h.Load.RequestsPerSecond, took, h.Report.GetErrorRate(),
		})
	}
}

// of returns the traffic of a node in the window.
func (w window) of(id uint64) traffic { return summarize(w.samples[id]) }

// summarize returns the sum of the requests, and the medians of the rest.
func summarize(all []traffic) (t traffic) {
	if len(all) == 0 {
		return t
	}
	for _, one := range all {
		t.requests += one.requests
	}
	sorted := slices.Clone(all)
	slices.SortFunc(sorted, func(a, b traffic) int { return cmp.Compare(a.latency, b.latency) })
	t.latency = sorted[len(sorted)/2].latency
	slices.SortFunc(sorted, func(a, b traffic) int { return cmp.Compare(a.errors, b.errors) })
	t.errors = sorted[len(sorted)/2].errors
	return t
}

// relativeTo returns the ratios to the control group, or zeros if either had no requests.
func (t traffic) relativeTo(control traffic) (latency, errors float64) {
	if t.latency == 0 || control.latency == 0 {
		return 0, 0
	}
	return float64(max(t.latency, latencyFloor)) / float64(max(control.latency, latencyFloor)),
		max(t.errors, errorFloor) / max(control.errors, errorFloor)
}

// chooseControl returns the busiest unreserved nodes, and their median traffic, to which their own is related.
func (s *step) chooseControl() (control []*metapb.BatchNode, median traffic) {
	busy := map[uint64]traffic{}
	ids := without(slices.Sorted(maps.Keys(s.m.window.samples)), operation.NodesOnHold(s.state.Operations))
	for _, id := range ids {
		busy[id] = s.m.window.of(id)
	}
	slices.SortStableFunc(ids, func(a, b uint64) int { return cmp.Compare(busy[b].requests, busy[a].requests) })
	var all []traffic
	for _, id := range ids[:min(len(ids), maxControl)] {
		control, all = append(control, &metapb.BatchNode{NodeId: id}), append(all, busy[id])
	}
	median = summarize(all)
	for _, c := range control {
		c.Latency, c.Errors = busy[c.NodeId].relativeTo(median)
	}
	return control, median
}

// control returns the traffic that the median node of the control group would have now. Each node is scaled by its
// former ratio to that one. Otherwise the result would jump whenever a fast or a slow node fails or is reserved.
func (s *step) control() traffic {
	var all []traffic
	away := operation.NodesOnHold(s.state.Operations)
	for _, c := range s.r.Control {
		if t := s.m.window.of(c.NodeId); t.latency > 0 && !has(away, c.NodeId) {
			all = append(all, traffic{
				t.requests,
				time.Duration(float64(max(t.latency, latencyFloor)) / c.Latency),
				max(t.errors, errorFloor) / c.Errors,
			})
		}
	}
	return summarize(all)
}

// judge lets the batch pass when it has stayed healthy for the bake time, or fails the rollout.
func (s *step) judge() *Change {
	unknown := ""
	for _, b := range s.r.Batch {
		why, known := s.unhealthy(b)
		if why != "" && known {
			return s.fail("%s %s", base.NodeID(b.NodeId), why)
		} else if why != "" {
			unknown = fmt.Sprintf("%s %s", base.NodeID(b.NodeId), why)
		}
	}
	if unknown != "" {
		s.m.window = newWindow(s.now)
		return s.wait("%s", unknown)
	}
	unheard := func(id uint64) bool { return s.heard[id].at <= s.m.window.since } // it would seem to serve no requests
	if s.now.Sub(s.m.window.since) >= millis(s.r.Policy.BakeMillis)/goodWindows &&
		!slices.ContainsFunc(s.op.Nodes, unheard) {
		s.closeWindow()
	}
	worst, at := &score{good: goodWindows + 1}, uint64(0)
	for _, id := range s.op.Nodes {
		if sc := cmp.Or(s.m.scores[id], &score{last: "no verdict yet"}); sc.bad >= badWindows {
			return s.fail("%s %s", base.NodeID(id), sc.last)
		} else if sc.good < worst.good {
			worst, at = sc, id
		}
	}
	if worst.good < goodWindows {
		return s.wait("%s is baking, %d of %d windows passed: %s", base.NodeID(at), worst.good, goodWindows, worst.last)
	}
	verdict := fmt.Sprintf("%s passed: %s",
		operation.FormatNodes(s.op.Nodes), s.m.scores[cmp.Or(at, s.op.Nodes[0])].last)
	return s.change(verdict, func(op *metapb.Operation) {
		op.Rollout.Passed, op.Rollout.Verdict = union(op.Rollout.Passed, op.Nodes), verdict
		release(op)
	})
}

// unhealthy returns why a node cannot pass now, or "". If known is false, that is no failure, but the bake time does
// not run.
func (s *step) unhealthy(b *metapb.BatchNode) (why string, known bool) {
	report := s.report(s.m, b.NodeId)
	switch {
	case !s.up(b.NodeId):
		return "went down", true
	case s.state.member(b.NodeId).Incarnation != b.Incarnation:
		return "restarted unexpectedly", true
	case s.silent(b.NodeId):
		return unreported, false
	case report.Problem != "" && report.Problem != b.Problem:
		return "is not healthy: " + report.Problem, true
	}
	for _, check := range s.r.Policy.Checks {
		switch i := slices.IndexFunc(report.Checks, func(c *metapb.CheckResult) bool { return c.Check == check }); {
		case i < 0:
			return "has not run the check " + check, false
		case !report.Checks[i].Answered:
			return fmt.Sprintf("gets no answer from the check %s: %s", check, report.Checks[i].Failure), false
		case report.Checks[i].Failure != "":
			return fmt.Sprintf("failed the check %s: %s", check, report.Checks[i].Failure), true
		}
	}
	if why, refused := s.lacksDocument(b.NodeId); why != "" {
		return why, refused || len(s.status(b.NodeId).GetDifferences()) > 0
	}
	// A restarted node has no clients until it leads again. The scheduler owes it no leader, so the wait is limited.
	if s.r.Kind != config && b.Leaders > 0 && s.survey.Leaders(b.NodeId) == 0 &&
		s.now.Sub(s.m.since) < millis(s.r.Policy.BakeMillis) {
		return "does not lead again yet", false
	}
	return "", false
}

// closeWindow scores the window for each node of the batch, and starts the next one.
func (s *step) closeWindow() {
	if s.m.scores == nil {
		s.m.scores = map[uint64]*score{}
	}
	control := s.control()
	for _, b := range s.r.Batch {
		sc := cmp.Or(s.m.scores[b.NodeId], &score{})
		var bad bool
		if sc.last, bad = s.compare(b, s.m.window.of(b.NodeId), control); bad {
			sc.bad++
		} else {
			sc.good++
		}
		s.m.scores[b.NodeId] = sc
	}
	s.m.window = newWindow(s.now)
}

// compare judges one window of a node.
func (s *step) compare(b *metapb.BatchNode, own, control traffic) (verdict string, bad bool) {
	limit := s.r.Policy.MaxSlowdown
	latency, errors := own.relativeTo(control)
	switch {
	case limit < 0:
		return "healthy", false
	case b.Latency > 0 && control.latency > 0 && own.latency == 0 &&
		(s.r.Kind == config || s.survey.Leaders(b.NodeId) >= manyLeaders):
		return "serves no requests any more, while other nodes do", true
	case b.Latency == 0 || latency == 0:
		return "healthy, too few requests to compare", false
	case errors/b.Errors > limit:
		return fmt.Sprintf("fails %.1f %% of its requests, more than before", 100*own.errors), true
	}
	round := func(d time.Duration) time.Duration { return d.Round(100 * time.Microsecond) }
	verdict = fmt.Sprintf("%.1f × its former latency (%s, other nodes %s)",
		latency/b.Latency, round(own.latency), round(control.latency))
	if latency/b.Latency > limit {
		return "has " + verdict, true
	}
	return verdict, false
}
