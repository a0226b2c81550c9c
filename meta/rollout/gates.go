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

// The gates decide whether a changed node is still healthy. They use the method of difference in differences for
// latency and error rate. First, the node's value is divided by that of a control group of nodes outside the batch,
// which cancels changes in the load. Then this ratio is compared with the ratio before the change, which cancels
// permanent differences between nodes.

// window collects the traffic that all nodes report during one period of observation. Each sample comes from one
// heartbeat, and covers about a second.
type window struct {
	since   base.Instant
	samples map[uint64][]traffic
}

// traffic describes the requests that a node served. Its zero value means none.
type traffic struct {
	requests  float64
	latency   time.Duration
	errorRate float64 // share of the requests
}

// score counts the windows in which a node of the batch did well or badly.
type score struct {
	good, bad   int
	lastVerdict string // describes the last window
}

func newWindow(now base.Instant) window { return window{now, map[uint64][]traffic{}} }

// latency returns the request latency of the node's database, or of Cairn's own writes if the node has no database. It
// is 0 if there were no requests.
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

// trafficOf returns the traffic of a node in the window.
func (w window) trafficOf(id uint64) traffic { return summarize(w.samples[id]) }

// summarize returns the sum of the requests, the median latency and the median error rate.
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
	slices.SortFunc(sorted, func(a, b traffic) int { return cmp.Compare(a.errorRate, b.errorRate) })
	t.errorRate = sorted[len(sorted)/2].errorRate
	return t
}

// relativeTo returns the ratios to the control group, or zeros if either had no requests.
func (t traffic) relativeTo(control traffic) (latency, errors float64) {
	if t.latency == 0 || control.latency == 0 {
		return 0, 0
	}
	return float64(max(t.latency, latencyFloor)) / float64(max(control.latency, latencyFloor)),
		max(t.errorRate, errorFloor) / max(control.errorRate, errorFloor)
}

// chooseControl picks the busiest unreserved nodes as the control group, and also returns their median traffic. For
// each node, it records the ratios of its latency and error rate to that median.
func (s *step) chooseControl() (control []*metapb.BatchNode, median traffic) {
	busy := map[uint64]traffic{}
	ids := without(slices.Sorted(maps.Keys(s.volatile.window.samples)), operation.NodesOnHold(s.state.Operations))
	for _, id := range ids {
		busy[id] = s.volatile.window.trafficOf(id)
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

// controlTraffic returns the current median traffic of the control group. It first divides each node's values by the
// ratios that chooseControl recorded. Otherwise the median would jump whenever a fast or a slow node fails or is
// reserved.
func (s *step) controlTraffic() traffic {
	var all []traffic
	away := operation.NodesOnHold(s.state.Operations)
	for _, c := range s.rollout.Control {
		if t := s.volatile.window.trafficOf(c.NodeId); t.latency > 0 && !has(away, c.NodeId) {
			all = append(all, traffic{
				t.requests,
				time.Duration(float64(max(t.latency, latencyFloor)) / c.Latency),
				max(t.errorRate, errorFloor) / c.Errors,
			})
		}
	}
	return summarize(all)
}

// judgeBatch lets the batch pass when it has stayed healthy for the bake time, or fails the rollout.
func (s *step) judgeBatch() *Change {
	var unknownNode uint64
	unknown := ""
	for _, b := range s.rollout.Batch {
		why, known := s.healthProblem(b)
		if why != "" && known {
			return s.fail("%s %s", base.NodeID(b.NodeId), why)
		} else if why != "" {
			unknownNode, unknown = b.NodeId, why
		}
	}
	if unknown != "" {
		s.volatile.window = newWindow(s.now)
		return s.waitForNode(unknownNode, unknown)
	}
	// Keep the window open until every node has sent a heartbeat. Otherwise a node would seem to serve no requests.
	unheard := func(id uint64) bool { return s.heartbeats[id].receivedAt <= s.volatile.window.since }
	if s.now.Sub(s.volatile.window.since) >= millis(s.rollout.Policy.BakeMillis)/goodWindows &&
		!slices.ContainsFunc(s.record.Nodes, unheard) {
		s.closeWindow()
	}
	worst, worstNode := &score{good: goodWindows + 1}, uint64(0)
	for _, id := range s.record.Nodes {
		if sc := cmp.Or(s.volatile.scores[id], &score{lastVerdict: "no verdict yet"}); sc.bad >= badWindows {
			return s.fail("%s %s", base.NodeID(id), sc.lastVerdict)
		} else if sc.good < worst.good {
			worst, worstNode = sc, id
		}
	}
	if worst.good < goodWindows {
		return s.wait("%s is baking, %d of %d windows passed: %s",
			base.NodeID(worstNode), worst.good, goodWindows, worst.lastVerdict)
	}
	verdict := fmt.Sprintf("%s passed: %s",
		operation.FormatNodes(s.record.Nodes), s.volatile.scores[cmp.Or(worstNode, s.record.Nodes[0])].lastVerdict)
	return s.change(verdict, func(op *metapb.Operation) {
		op.Rollout.Passed, op.Rollout.Verdict = union(op.Rollout.Passed, op.Nodes), verdict
		releaseBatch(op)
	})
}

// healthProblem returns why a node cannot pass now, or "". If known is true, the node has failed. Otherwise its health
// is still undetermined, and the bake time is suspended.
func (s *step) healthProblem(b *metapb.BatchNode) (why string, known bool) {
	report := s.currentReport(s.volatile, b.NodeId)
	switch {
	case !s.isUp(b.NodeId):
		return "went down", true
	case s.state.member(b.NodeId).Incarnation != b.Incarnation:
		return "restarted unexpectedly", true
	case s.silent(b.NodeId):
		return unreported, false
	case report.Problem != "" && report.Problem != b.Problem:
		return "is not healthy: " + report.Problem, true
	}
	for _, check := range s.rollout.Policy.Checks {
		switch i := slices.IndexFunc(report.Checks, func(c *metapb.CheckResult) bool { return c.Check == check }); {
		case i < 0:
			return "has not run the check " + check, false
		case !report.Checks[i].Answered:
			return fmt.Sprintf("gets no answer from the check %s: %s", check, report.Checks[i].Failure), false
		case report.Checks[i].Failure != "":
			return fmt.Sprintf("failed the check %s: %s", check, report.Checks[i].Failure), true
		}
	}
	if why, refused := s.whyDocumentNotInForce(b.NodeId); why != "" {
		return why, refused || len(s.documentStatus(b.NodeId).GetDifferences()) > 0
	}
	// A restarted node has no clients until it leads again. The scheduler may never move a leader back to it, so the
	// wait is limited.
	if s.rollout.Kind != config && b.Leaders > 0 && s.survey.Leaders(b.NodeId) == 0 &&
		s.now.Sub(s.volatile.since) < millis(s.rollout.Policy.BakeMillis) {
		return "does not lead again yet", false
	}
	return "", false
}

// closeWindow scores the window for each node of the batch, and starts the next one.
func (s *step) closeWindow() {
	if s.volatile.scores == nil {
		s.volatile.scores = map[uint64]*score{}
	}
	control := s.controlTraffic()
	for _, b := range s.rollout.Batch {
		sc := cmp.Or(s.volatile.scores[b.NodeId], &score{})
		var bad bool
		sc.lastVerdict, bad = s.judgeWindow(b, s.volatile.window.trafficOf(b.NodeId), control)
		if bad {
			sc.bad++
		} else {
			sc.good++
		}
		s.volatile.scores[b.NodeId] = sc
	}
	s.volatile.window = newWindow(s.now)
}

// judgeWindow judges one window of a node.
func (s *step) judgeWindow(b *metapb.BatchNode, own, control traffic) (verdict string, bad bool) {
	limit := s.rollout.Policy.MaxSlowdown
	latency, errors := own.relativeTo(control)
	switch {
	case limit < 0:
		return "healthy", false
	case b.Latency > 0 && control.latency > 0 && own.latency == 0 &&
		(s.rollout.Kind == config || s.survey.Leaders(b.NodeId) >= manyLeaders):
		return "serves no requests any more, while other nodes do", true
	case b.Latency == 0 || latency == 0:
		return "healthy, too few requests to compare", false
	case errors/b.Errors > limit:
		return fmt.Sprintf("fails %.1f %% of its requests, more than before", 100*own.errorRate), true
	}
	round := func(d time.Duration) time.Duration { return d.Round(100 * time.Microsecond) }
	verdict = fmt.Sprintf("%.1f × its former latency (%s, other nodes %s)",
		latency/b.Latency, round(own.latency), round(control.latency))
	if latency/b.Latency > limit {
		return "has " + verdict, true
	}
	return verdict, false
}
