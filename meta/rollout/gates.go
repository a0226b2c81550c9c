package rollout

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
)

// judgeBatch lets the batch pass when it has stayed healthy for the bake time, or fails the rollout. Its nodes must be
// free of problems at all times. The traffic is judged at the end of each window.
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
	for _, other := range s.state.Rollouts() {
		if other != s.record && len(other.Rollout.Batch) > 0 {
			s.volatile.window.contested = union(s.volatile.window.contested, other.Nodes)
		}
	}
	// Keep the window open until every node has sent a heartbeat. Otherwise a node would seem to serve no requests.
	unheard := func(id uint64) bool { return s.heartbeats[id].receivedAt <= s.volatile.window.since }
	if s.now.Sub(s.volatile.window.since) >= windowLength(s.rollout) && !slices.ContainsFunc(s.record.Nodes, unheard) {
		s.closeWindow()
	}
	passed := s.volatile.windows
	for _, b := range s.rollout.Baselines {
		sc := s.volatile.scores[sourceOf(b)]
		if sc.bad >= toleratedWindows(s.rollout) {
			return s.raiseAlarm(b, sc)
		}
		passed = min(passed, sc.passed)
	}
	nodes := operation.FormatNodes(s.record.Nodes)
	if passed < goodWindows {
		return s.wait("baking %s, %d of %d windows passed: %s", nodes, passed, goodWindows, s.trafficVerdict())
	}
	verdict := fmt.Sprintf("%s passed: %s", nodes, s.trafficVerdict())
	if s.rollout.Kind == config && !slices.ContainsFunc(s.record.Nodes, s.hasReceiver) {
		verdict += "; not known to be in force, because no storage or file there takes the document"
	}
	return s.change(verdict, func(op *metapb.Operation) {
		op.Rollout.Passed, op.Rollout.Verdict = union(op.Rollout.Passed, op.Nodes), verdict
		releaseBatch(op)
	})
}

// hasReceiver reports whether a node can read the rollout's document back from a storage or a file.
func (s *step) hasReceiver(id uint64) bool {
	doc := s.documentStatus(id)
	return doc.GetSubscribed() || doc.GetHasFile()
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
