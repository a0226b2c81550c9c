package rollout

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
)

// Step returns the next change of any rollout. It returns nil if all rollouts have to wait, and the targets then carry
// their reasons. The survey must have started after SetState.
func (d *Driver) Step(now base.Instant, nowMicros int64, survey Survey) *Change {
	d.detectStall(now)
	if survey.Began() < d.listeningSince {
		return nil // this process has stalled since the survey began, and may no longer lead `sys`
	}
	for _, op := range d.state.Rollouts() {
		s := &step{
			Driver:    d,
			record:    op,
			rollout:   op.Rollout,
			volatile:  d.rollouts[op.OpId],
			survey:    survey,
			now:       now,
			nowMicros: nowMicros,
		}
		s.volatile.permit, s.volatile.waiting = permit{}, ""
		if c := s.next(); c != nil {
			return c
		}
	}
	return nil
}

// step holds the inputs with which one call of Step evaluates one rollout.
type step struct {
	*Driver
	record    *metapb.Operation
	rollout   *metapb.Rollout
	volatile  *volatileState
	survey    Survey
	now       base.Instant
	nowMicros int64
	holders   []uint64 // set by reserve: the nodes with shards of the document's group
	primaries []uint64 // set by reserve: the nodes that lead shards
	groups    []string // set by reserve: see judgedGroups
}

func (s *step) next() *Change {
	switch {
	case s.record.State == paused:
		return s.wait("paused; continue with cairn op resume %d, or roll back with cairn op cancel %[1]d",
			s.record.OpId)
	case s.rollout.Phase == noBatch:
		return s.reserve()
	case s.rollout.Phase == reserved:
		return s.startApplying()
	case s.rollout.Phase == applying:
		return s.awaitApplied()
	}
	return s.judgeBatch()
}

// reserve reserves the next batch, or ends the rollout.
func (s *step) reserve() *Change {
	scope := s.state.scope(s.rollout)
	left := without(scope, s.rollout.Passed)
	s.holders, s.primaries = s.survey.Holders(s.rollout.Document), s.survey.ShardLeaders()
	s.groups = s.judgedGroups()
	if s.rollout.Reverting {
		left = s.toRevert()
	}
	candidates := filter(left, s.isUp)
	for _, id := range candidates {
		if s.currentReport(s.volatile, id) == nil {
			return s.waitForNode(id, unreported)
		}
		if why := s.whyCannotApply(id); why != "" && !s.rollout.Reverting {
			return s.fail("%s %s", base.NodeID(id), why)
		}
	}
	if why := s.whyFeaturesUnsupported(); why != "" {
		return s.wait("%s", why)
	}
	if len(candidates) == 0 && len(s.rollout.Passed) == 0 && len(left) > 0 && !s.rollout.Reverting {
		// An untried version must not become the stable one.
		return s.wait("all of its nodes are down: %s", operation.FormatNodes(left))
	}
	members := s.state.memberIDs()
	if len(candidates) == 0 && len(left) > 0 && 2*len(filter(members, s.isUp)) < len(members) {
		// The silent nodes are probably running. Ending now would give all of them the new settings at once.
		return s.wait("most nodes send no heartbeats")
	}
	if s.rollout.Alarm != nil && len(left)+len(s.rollout.Unreverted) == 0 {
		return s.judgeRollback()
	}
	if len(candidates) == 0 {
		return s.end(left)
	}
	if why := s.state.Window.Obstacle(s.nowMicros); why != "" && operation.AwaitsWindow(s.record) {
		return s.wait("%s", why)
	}
	slices.SortStableFunc(candidates, func(a, b uint64) int {
		return cmp.Compare(s.canaryRating(b), s.canaryRating(a))
	})
	batch, stage := nextBatch(s.rollout, scope, candidates, s.state.domains())
	if why := s.state.Conflict(batch, metapb.OperationKind_OPERATION_KIND_ROLLOUT,
		metapb.OperationKind_OPERATION_KIND_HOLD, metapb.OperationKind_OPERATION_KIND_DRAIN); why != "" {
		return s.wait("%s", why)
	}
	if s.whyUnsafe(batch) != "" {
		batch = batch[:1]
	}
	if why := s.whyUnsafe(batch); why != "" || s.now < s.volatile.notBefore {
		return s.wait("%s is not safe to stop: %s", base.NodeID(batch[0]), cmp.Or(why, "a recent check failed"))
	}
	return s.change("reserved "+operation.FormatNodes(batch), func(op *metapb.Operation) {
		op.Nodes, op.Rollout.Phase, op.Rollout.Stage = sortedSet(batch), reserved, stage
	})
}

// toRevert returns the members that still have the change. A restart cannot be taken back.
func (s *step) toRevert() []uint64 {
	return filter(s.rollout.Passed, func(id uint64) bool {
		return s.rollout.Kind != restart && s.state.member(id) != nil
	})
}

// whyCannotApply returns why a node could never reach its target, or "". Checking this before any node changes avoids a
// rollback.
func (s *step) whyCannotApply(id uint64) string {
	switch report := s.currentReport(s.volatile, id); {
	case s.rollout.Kind != config && !report.CanRestart:
		return "cannot restart: the program that embeds it does not set Config.Restart"
	case s.rollout.Kind == upgrade && !slices.Contains(report.Binaries, s.rollout.Binary):
		return fmt.Sprintf("has no binary %s: install it as DIR/%[1]s/cairn, and run the node with --binaries DIR",
			s.rollout.Binary)
	}
	return ""
}

// whyFeaturesUnsupported returns why the new features of a document cannot be switched on, or "". Nodes that are down
// must support the features too, because they may return with their data.
func (s *step) whyFeaturesUnsupported() string {
	for _, feature := range s.rollout.Features {
		if s.rollout.Reverting || slices.Contains(s.state.Document(s.rollout.Document).GetFeatures(), feature) {
			continue
		}
		for _, n := range s.state.Members() {
			switch doc := s.documentStatus(n.NodeId); {
			case doc == nil || !s.isUp(n.NodeId):
				return fmt.Sprintf("%s has not reported whether it supports the feature %s",
					base.NodeID(n.NodeId), feature)
			case doc.Subscribed && !slices.Contains(doc.Features, feature):
				return fmt.Sprintf("the database on %s does not support the feature %s: upgrade it",
					base.NodeID(n.NodeId), feature)
			}
		}
	}
	return ""
}

// canaryRating rates how suitable a node is as a canary; higher is better. A node that has no database, no shards or no
// clients would pass even with a bad change. Among the nodes with shards, those that lead none come first, because
// changing a primary may end its sessions. The rollback after a failure starts with the primaries instead, because
// their clients suffer until then.
func (s *step) canaryRating(id uint64) (rating int) {
	if s.hasReceiver(id) {
		rating += 8
	}
	if has(s.holders, id) {
		rating += 4
	}
	if undoesHarm := s.rollout.Failure != ""; has(s.primaries, id) == undoesHarm {
		rating += 2
	}
	isBusy := func(group string) bool { return s.now < s.meters[source{group, id}].busyUntil }
	if slices.ContainsFunc(s.groups, isBusy) {
		rating++
	}
	return rating
}

// startApplying gives a reserved batch its target. It checks safety only after the policy's settle time, because an
// earlier decision of a scheduler could still move a replica to the batch. The schedulers send no confirmation, but
// within that time they withdraw such moves, or their assignments expire (operation.SettleTime).
func (s *step) startApplying() *Change {
	if up := filter(s.record.Nodes, s.isUp); len(up) < len(s.record.Nodes) && !s.rollout.Reverting {
		return s.change("released "+operation.FormatNodes(s.record.Nodes)+": a node went down", releaseBatch)
	}
	if s.settling() {
		return nil
	}
	// Batch is already set only in the rollback of an upgrade that was baking (see revert). Such a batch stays reserved
	// even if it is unsafe, and restartBlocked checks its nodes one by one.
	if why := s.whyUnsafe(s.record.Nodes); why != "" && len(s.rollout.Batch) == 0 {
		s.volatile.notBefore = s.now.Add(unsafeRetryDelay)
		return s.change(fmt.Sprintf("released %s: %s", operation.FormatNodes(s.record.Nodes), why), releaseBatch)
	}
	// Wait for silent nodes. If a node has already crashed, the change would be blamed for it.
	if i := slices.IndexFunc(s.record.Nodes, s.silent); i >= 0 && !s.rollout.Reverting {
		return s.waitForNode(s.record.Nodes[i], unreported)
	}
	if s.needsLongerBaseline() {
		return s.wait("%s reserved; measuring the traffic before the change", operation.FormatNodes(s.record.Nodes))
	}
	var batch []*metapb.BatchNode
	for _, id := range s.record.Nodes {
		batch = append(batch, &metapb.BatchNode{
			NodeId:      id,
			Incarnation: s.state.member(id).GetIncarnation(),
			Leaders:     s.survey.Leaders(id),
			Problem:     s.currentReport(s.volatile, id).GetProblem(),
		})
	}
	baselines := s.takeBaselines()
	return s.change("changing "+operation.FormatNodes(s.record.Nodes), func(op *metapb.Operation) {
		op.Rollout.Phase, op.Rollout.Batch, op.Rollout.Baselines = applying, batch, baselines
	})
}

// settling reports whether the survey is too early to reflect all moves that were decided before the reservation.
func (s *step) settling() bool {
	early := s.survey.Began().Sub(s.volatile.since) < millis(s.rollout.Policy.SettleMillis)
	if early {
		s.wait("%s reserved; the schedulers stop moving replicas there", operation.FormatNodes(s.record.Nodes))
	}
	return early
}

// awaitApplied waits until the batch has its target in force. Its nodes restart one after the other.
func (s *step) awaitApplied() *Change {
	var late []uint64
	inForce, firstLate := 0, ""
	for _, b := range s.rollout.Batch {
		if inForce > s.volatile.maxAtTarget { // restart the deadline after each node
			s.volatile.maxAtTarget, s.volatile.lastProgress = inForce, s.now
		}
		why, refused := s.whyNotAtTarget(b)
		if why != "" && !s.silent(b.NodeId) && s.currentReport(s.volatile, b.NodeId).Recovering {
			s.volatile.lastProgress = s.now
		}
		switch overdue := s.now.Sub(s.volatile.lastProgress) > millis(s.rollout.Policy.DeadlineMillis); {
		case why == "":
			inForce++
		case refused && s.rollout.Reverting || has(s.volatile.lateNodes, b.NodeId):
			late = append(late, b.NodeId)
		case overdue && s.rollout.Reverting:
			late, s.volatile.lateNodes = append(late, b.NodeId), union(s.volatile.lateNodes, []uint64{b.NodeId})
			if s.rollout.Kind == upgrade { // the next node has not been asked yet
				s.volatile.lastProgress = s.now
			}
		case refused:
			return s.fail("%s %s", base.NodeID(b.NodeId), why)
		case s.restartBlocked(b):
			s.volatile.lastProgress = s.now
			return nil
		case overdue:
			return s.fail("%s %s, after %s", base.NodeID(b.NodeId), why, millis(s.rollout.Policy.DeadlineMillis))
		case s.rollout.Reverting && !s.isUp(b.NodeId):
			return s.wait("%s %s; the rollback skips it after %s",
				base.NodeID(b.NodeId), why, millis(s.rollout.Policy.DeadlineMillis))
		default:
			return s.waitForNode(b.NodeId, why)
		}
		if firstLate == "" && len(late) > 0 {
			firstLate = fmt.Sprintf("%s %s", base.NodeID(b.NodeId), why)
		}
	}
	if s.rollout.Reverting {
		return s.finishBatchRollback(late, firstLate)
	}
	return s.change("in force on "+operation.FormatNodes(s.record.Nodes), func(op *metapb.Operation) {
		op.Rollout.Phase = baking
		for _, b := range op.Rollout.Batch {
			b.Incarnation = s.state.member(b.NodeId).GetIncarnation()
		}
	})
}

// finishBatchRollback releases a batch at the end of its rollback. late lists the nodes that did not complete the
// rollback, and why explains the failure of the first of them.
func (s *step) finishBatchRollback(late []uint64, why string) *Change {
	what := "rolled back " + operation.FormatNodes(s.record.Nodes)
	if len(late) > 0 {
		what = fmt.Sprintf("released %s, and gave up %s: %s",
			operation.FormatNodes(s.record.Nodes), operation.FormatNodes(late), why)
	}
	return s.change(what, func(op *metapb.Operation) {
		r := op.Rollout
		r.Passed = without(r.Passed, op.Nodes)
		if r.Kind != restart && len(late) > 0 {
			r.Unreverted, r.Verdict = union(r.Unreverted, late), why
		}
		releaseBatch(op)
	})
}

// whyNotAtTarget returns why a node does not have its target in force, or "". refused is set if waiting will not help.
func (s *step) whyNotAtTarget(b *metapb.BatchNode) (why string, refused bool) {
	report := s.currentReport(s.volatile, b.NodeId)
	switch failure := report.GetRestartFailure(); {
	case s.state.member(b.NodeId) == nil:
		return "has left the cluster", true
	case s.rollout.Kind == config && !s.rollout.Reverting && b.Incarnation != 0 &&
		s.state.member(b.NodeId).Incarnation != b.Incarnation:
		return "restarted unexpectedly", true // the new settings may have crashed it
	case !s.isUp(b.NodeId):
		return "is down", false
	case report == nil && (s.rollout.Kind == config || s.heartbeats[b.NodeId].Incarnation == b.Incarnation):
		return unreported, false
	case report == nil || report.Restarting:
		return "is restarting", false
	case failure.GetOpId() == s.record.OpId && failure.GetBinary() == s.wantedBinary(b.NodeId):
		return failure.Reason, true
	case s.pendingRestart(b) != nil && report.RestartObstacle != "":
		return "does not stop, because " + report.RestartObstacle, false
	case s.pendingRestart(b) != nil:
		return "hands over its leaders, and will then restart", false
	}
	if why, refused := s.whyDocumentNotInForce(b.NodeId); why != "" {
		return why, refused
	}
	if behind := s.survey.Behind(b.NodeId); behind != "" {
		return "has not caught up: " + behind, false
	}
	return "", false
}

// whyDocumentNotInForce is the part of whyNotAtTarget that concerns a document. A version is in force only if the
// settings that the node reads back from its database match the document.
func (s *step) whyDocumentNotInForce(id uint64) (why string, refused bool) {
	version := s.rollout.To
	if s.rollout.Reverting {
		version = s.rollout.From
	}
	switch doc := s.documentStatus(id); {
	case s.rollout.Kind != config:
	case doc.GetRefusal() != "":
		return fmt.Sprintf("refused v%d: %s", version, doc.Refusal), true
	case doc.GetVersion() != version || doc.GetPending() != "":
		return fmt.Sprintf("has not applied v%d: %s", version, cmp.Or(doc.GetPending(), "it is working on it")), false
	case len(doc.GetDifferences()) > 0:
		return fmt.Sprintf("does not have v%d in force: %s", version, strings.Join(doc.Differences, ", ")), false
	}
	return "", false
}

// pendingRestart returns the restart that a node still needs, or nil. The result names the incarnation that has to
// stop, so that a repeated message causes no second restart.
func (s *step) pendingRestart(b *metapb.BatchNode) *metapb.RestartTarget {
	n := s.state.member(b.NodeId)
	if report := s.currentReport(s.volatile, b.NodeId); report == nil || report.Restarting || !s.isUp(b.NodeId) {
		return nil
	}
	if s.rollout.Kind == restart && !s.rollout.Reverting && n.Incarnation == b.Incarnation ||
		s.rollout.Kind == upgrade && n.Version != s.wantedBinary(b.NodeId) {
		return &metapb.RestartTarget{OpId: s.record.OpId, Incarnation: n.Incarnation, Binary: s.wantedBinary(b.NodeId)}
	}
	return nil
}

// wantedBinary returns the version that a node should run, or "" if any will do.
func (s *step) wantedBinary(id uint64) string {
	if s.rollout.Reverting {
		return s.rollout.Former[id]
	}
	return s.rollout.Binary
}

// restartBlocked reports whether a node needs a restart that is not safe now, for example because another node has
// failed since the batch was reserved. If the restart is safe, it issues the permit as a side effect.
func (s *step) restartBlocked(b *metapb.BatchNode) bool {
	target := s.pendingRestart(b)
	if target == nil {
		return false
	}
	// An incarnation of 0 was set by Resume. The batch was baking then, so replicas may still be moving to it.
	if b.Incarnation == 0 && s.settling() {
		return true
	}
	stopping := s.record.Nodes
	if s.rollout.Reverting { // while the batch was baking, it may have received two voters of one range
		stopping = union(s.volatile.lateNodes, []uint64{b.NodeId})
	}
	if why := s.whyUnsafe(stopping); why != "" {
		s.wait("%s is not safe to stop: %s", base.NodeID(b.NodeId), why)
		return true
	}
	if s.volatile.lastPermitted != b.NodeId { // restart the deadline: the node may have been down for most of it
		s.volatile.lastPermitted, s.volatile.lastProgress = b.NodeId, s.now
	}
	s.volatile.permit = permit{b.NodeId, target, s.now.Add(permitTTL)}
	return false
}

// end ends the rollout. Nodes that are down get the stable version of a document before they serve again; they are not
// restarted.
func (s *step) end(down []uint64) *Change {
	state, outcome := done, fmt.Sprintf("%d of %d nodes changed",
		len(s.rollout.Passed), len(s.rollout.Passed)+len(down))
	if s.rollout.Retried != "" {
		outcome += " in the second attempt"
	}
	if s.rollout.Reverting {
		state, outcome = cancelled, "cancelled"
		if s.rollout.Failure != "" {
			state, outcome = failed, s.rollout.Failure
		}
		down = union(down, filter(s.rollout.Unreverted, func(id uint64) bool { return s.state.member(id) != nil }))
		if s.rollout.Kind != restart && len(down) == 0 {
			outcome += "; rolled back"
		}
	}
	switch nodes := operation.FormatNodes(down); {
	case len(down) == 0:
	case s.rollout.Reverting:
		outcome += "; rolled back except for " + nodes + ", which did not confirm it"
		if len(s.rollout.Unreverted) > 0 {
			outcome += " (" + s.rollout.Verdict + ")"
		}
	case s.rollout.Kind == config:
		outcome += "; down, and changed on return: " + nodes
	default:
		outcome += "; down, and skipped: " + nodes
	}
	c := s.change(outcome, func(op *metapb.Operation) { op.State, op.Outcome = state, outcome })
	if state == done && s.rollout.Kind == config {
		c.Document = documentAfterRollout(s.state.Document(s.rollout.Document), s.rollout)
	}
	return c
}

// fail stops the rollout: it rolls back, or waits for an operator.
func (s *step) fail(format string, args ...any) *Change {
	why := fmt.Sprintf(format, args...)
	return s.change("failed: "+why, func(op *metapb.Operation) {
		op.Rollout.Failure = why
		if s.rollout.Policy.PauseOnFailure {
			op.State = paused
		} else {
			revert(op)
		}
	})
}

func (s *step) change(what string, f func(*metapb.Operation)) *Change {
	op := operation.Changed(s.record, s.nowMicros, f)
	scope := s.state.scope(op.Rollout)
	op.Total, op.Left = uint64(len(scope)), uint64(len(without(scope, op.Rollout.Passed)))
	return &Change{Op: op, What: what}
}

// unreported is a reason for waiting that applies to every node for a moment after each step. So waitForNode shows
// it only if it persists.
const unreported = "has not reported yet"

func (s *step) waitForNode(id uint64, why string) *Change {
	if why == unreported && s.now.Sub(s.volatile.since) <= staleAfter {
		return nil
	}
	return s.wait("%s %s", base.NodeID(id), why)
}

func (s *step) wait(format string, args ...any) *Change {
	s.volatile.waiting = fmt.Sprintf(format, args...)
	return nil
}

func (s *step) isUp(id uint64) bool { return !s.isDown(s.now, id) }

// silent reports whether a node has no recent report.
func (s *step) silent(id uint64) bool {
	return s.currentReport(s.volatile, id) == nil || s.now.Sub(s.heartbeats[id].receivedAt) > staleAfter
}

// whyUnsafe returns why a batch must not stop together with all other nodes that may stop, or "".
func (s *step) whyUnsafe(batch []uint64) string {
	if s.rollout.Policy.Force {
		return ""
	}
	return s.survey.Unsafe(union(batch, s.state.nodesThatMayStop(s.record)), s.rollout.Kind != config)
}

// documentStatus returns what a node reports about the rollout's document, or nil.
func (s *step) documentStatus(id uint64) *metapb.DocumentStatus {
	for _, doc := range s.currentReport(s.volatile, id).GetDocuments() {
		if doc.Name == s.rollout.Document {
			return doc
		}
	}
	return nil
}
