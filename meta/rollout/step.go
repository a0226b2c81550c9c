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

// Step returns the next change of any rollout, or nil if all wait; their reasons are then in the targets. The survey
// must have started after SetState.
func (d *Driver) Step(now base.Instant, nowMicros int64, survey Survey) *Change {
	if d.listen(now); survey.Began() < d.listening {
		return nil // this process has stalled since, and may no longer lead `sys`
	}
	for _, op := range d.state.Rollouts() {
		s := &step{
			Driver:    d,
			op:        op,
			r:         op.Rollout,
			m:         d.rollouts[op.OpId],
			survey:    survey,
			now:       now,
			nowMicros: nowMicros,
		}
		s.m.permit, s.m.waiting = permit{}, ""
		if c := s.next(); c != nil {
			return c
		}
	}
	return nil
}

// step is one look at one rollout.
type step struct {
	*Driver
	op        *metapb.Operation
	r         *metapb.Rollout
	m         *memory
	survey    Survey
	now       base.Instant
	nowMicros int64
	holders   []uint64 // set by reserve: the nodes with shards of the document's group
	primaries []uint64 // likewise: the nodes that lead shards
}

func (s *step) next() *Change {
	switch {
	case s.op.State == paused:
		return s.wait("paused; continue with cairn op resume %d, or roll back with cairn op cancel %[1]d", s.op.OpId)
	case s.r.Phase == noBatch:
		return s.reserve()
	case s.r.Phase == reserved:
		return s.tell()
	case s.r.Phase == applying:
		return s.await()
	}
	return s.judge()
}

// reserve reserves the next batch, or ends the rollout.
func (s *step) reserve() *Change {
	scope := s.state.scope(s.r)
	left := without(scope, s.r.Passed)
	s.holders, s.primaries = s.survey.Holders(s.r.Document), s.survey.ShardLeaders()
	if s.r.Reverting {
		left = s.toRevert()
	}
	candidates := filter(left, s.up)
	for _, id := range candidates {
		if s.report(s.m, id) == nil {
			return s.wait("%s %s", base.NodeID(id), unreported)
		}
		if why := s.unable(id); why != "" && !s.r.Reverting {
			return s.fail("%s %s", base.NodeID(id), why)
		}
	}
	if why := s.unsupported(); why != "" {
		return s.wait("%s", why)
	}
	if len(candidates) == 0 && len(s.r.Passed) == 0 && len(left) > 0 && !s.r.Reverting {
		// An untried version must not become the stable one.
		return s.wait("all of its nodes are down: %s", operation.FormatNodes(left))
	}
	if members := s.state.scope(&metapb.Rollout{Kind: config}); len(candidates) == 0 &&
		len(left) > 0 && 2*len(filter(members, s.up)) < len(members) {
		// They probably run: ending now would give them all the new settings at once.
		return s.wait("most nodes send no heartbeats")
	}
	if len(candidates) == 0 {
		return s.end(left)
	}
	slices.SortStableFunc(candidates, func(a, b uint64) int { return cmp.Compare(s.evidence(b), s.evidence(a)) })
	batch, stage := nextBatch(s.r, scope, candidates, s.state.domains())
	if why := s.state.Conflict(batch, metapb.OperationKind_OPERATION_KIND_ROLLOUT,
		metapb.OperationKind_OPERATION_KIND_HOLD, metapb.OperationKind_OPERATION_KIND_DRAIN); why != "" {
		return s.wait("%s", why)
	}
	if s.unsafe(batch) != "" {
		batch = batch[:1]
	}
	if why := s.unsafe(batch); why != "" || s.now < s.m.notBefore {
		return s.wait("%s is not safe to stop: %s", base.NodeID(batch[0]), cmp.Or(why, "it was not a moment ago"))
	}
	return s.change("reserved "+operation.FormatNodes(batch), func(op *metapb.Operation) {
		op.Nodes, op.Rollout.Phase, op.Rollout.Stage = union(batch, nil), reserved, stage
	})
}

// toRevert returns the members that still have the change. A restart cannot be taken back.
func (s *step) toRevert() []uint64 {
	return filter(s.r.Passed, func(id uint64) bool { return s.r.Kind != restart && s.state.member(id) != nil })
}

// unable returns why a node could never reach its target, or "". Finding out first saves a rollback.
func (s *step) unable(id uint64) string {
	switch report := s.report(s.m, id); {
	case s.r.Kind != config && !report.CanRestart:
		return "cannot restart: the program that embeds it does not set Config.Restart"
	case s.r.Kind == upgrade && !slices.Contains(report.Binaries, s.r.Binary):
		return fmt.Sprintf("has no binary %s: install it as DIR/%[1]s/cairn, and run the node with --binaries DIR",
			s.r.Binary)
	}
	return ""
}

// unsupported returns why the new features of a document cannot be switched on, or "". Nodes that are down count,
// because they return with their data.
func (s *step) unsupported() string {
	for _, feature := range s.r.Features {
		if s.r.Reverting || slices.Contains(s.state.Document(s.r.Document).GetFeatures(), feature) {
			continue
		}
		for _, n := range s.state.Members() {
			switch doc := s.status(n.NodeId); {
			case doc == nil || !s.up(n.NodeId):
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

// evidence rates a node as a canary. One without the database, its shards or clients would pass whatever it gets.
// Among the nodes with shards, those that lead none come first: a change of a primary may end its sessions.
func (s *step) evidence(id uint64) (rating int) {
	if doc := s.status(id); doc.GetSubscribed() || doc.GetHasFile() {
		rating += 8
	}
	if has(s.holders, id) {
		rating += 4
	}
	if !has(s.primaries, id) {
		rating += 2
	}
	if latency(s.heard[id].GetLoad()) > 0 {
		rating++
	}
	return rating
}

// tell gives the batch its target. It judges safety only after the policy's settle time, because an earlier decision
// could still move a replica to the batch. The schedulers confirm nothing: within that time they withdraw such moves,
// or their assignments expire (operation.OperationSettle). Batch is already set only in the rollback of an upgrade that
// was baking (see revert).
func (s *step) tell() *Change {
	if up := filter(s.op.Nodes, s.up); len(up) < len(s.op.Nodes) && !s.r.Reverting {
		return s.change("released "+operation.FormatNodes(s.op.Nodes)+": a node went down", release)
	}
	if s.settling() {
		return nil
	}
	// A batch that has failed stays reserved; blocked judges its nodes.
	if why := s.unsafe(s.op.Nodes); why != "" && len(s.r.Batch) == 0 {
		s.m.notBefore = s.now.Add(retryUnsafe)
		return s.change(fmt.Sprintf("released %s: %s", operation.FormatNodes(s.op.Nodes), why), release)
	}
	// If it has crashed, the change would be blamed.
	if i := slices.IndexFunc(s.op.Nodes, s.silent); i >= 0 && !s.r.Reverting {
		return s.wait("%s %s", base.NodeID(s.op.Nodes[i]), unreported)
	}
	var batch []*metapb.BatchNode
	control, median := s.chooseControl()
	for _, id := range s.op.Nodes {
		b := &metapb.BatchNode{
			NodeId:      id,
			Incarnation: s.state.member(id).GetIncarnation(),
			Leaders:     s.survey.Leaders(id),
			Problem:     s.report(s.m, id).GetProblem(),
		}
		if own := s.m.window.of(id); own.requests >= minRequests {
			b.Latency, b.Errors = own.relativeTo(median)
		}
		batch = append(batch, b)
	}
	return s.change("changing "+operation.FormatNodes(s.op.Nodes), func(op *metapb.Operation) {
		op.Rollout.Phase, op.Rollout.Batch, op.Rollout.Control = applying, batch, control
	})
}

// settling reports whether the survey is too early to reflect all moves that were decided before the reservation.
func (s *step) settling() bool {
	early := s.survey.Began().Sub(s.m.since) < millis(s.r.Policy.SettleMillis)
	if early {
		s.wait("%s reserved; the schedulers stop moving replicas there", operation.FormatNodes(s.op.Nodes))
	}
	return early
}

// await waits until the batch has its target in force. Its nodes restart one after the other.
func (s *step) await() *Change {
	var late []uint64
	inForce, firstLate := 0, ""
	for _, b := range s.r.Batch {
		if inForce > s.m.inForce { // each node has the whole deadline
			s.m.inForce, s.m.progress = inForce, s.now
		}
		why, refused := s.lacks(b)
		switch overdue := s.now.Sub(s.m.progress) > millis(s.r.Policy.DeadlineMillis); {
		case why == "":
			inForce++
		case refused && s.r.Reverting || has(s.m.late, b.NodeId):
			late = append(late, b.NodeId)
		case overdue && s.r.Reverting:
			late, s.m.late = append(late, b.NodeId), union(s.m.late, []uint64{b.NodeId})
			if s.r.Kind == upgrade { // the next node has not been asked yet
				s.m.progress = s.now
			}
		case refused:
			return s.fail("%s %s", base.NodeID(b.NodeId), why)
		case s.blocked(b):
			s.m.progress = s.now
			return nil
		case overdue:
			return s.fail("%s %s, after %s", base.NodeID(b.NodeId), why, millis(s.r.Policy.DeadlineMillis))
		case s.r.Reverting && !s.up(b.NodeId):
			return s.wait("%s %s; it is given up after %s",
				base.NodeID(b.NodeId), why, millis(s.r.Policy.DeadlineMillis))
		default:
			return s.wait("%s %s", base.NodeID(b.NodeId), why)
		}
		if firstLate == "" && len(late) > 0 {
			firstLate = fmt.Sprintf("%s %s", base.NodeID(b.NodeId), why)
		}
	}
	if s.r.Reverting {
		return s.reverted(late, firstLate)
	}
	return s.change("in force on "+operation.FormatNodes(s.op.Nodes), func(op *metapb.Operation) {
		op.Rollout.Phase = baking
		for _, b := range op.Rollout.Batch {
			b.Incarnation = s.state.member(b.NodeId).GetIncarnation()
		}
	})
}

// reverted releases a batch of a rollback. why says what is wrong with the first of the late nodes.
func (s *step) reverted(late []uint64, why string) *Change {
	what := "rolled back " + operation.FormatNodes(s.op.Nodes)
	if len(late) > 0 {
		what = fmt.Sprintf("released %s, and gave up %s: %s",
			operation.FormatNodes(s.op.Nodes), operation.FormatNodes(late), why)
	}
	return s.change(what, func(op *metapb.Operation) {
		r := op.Rollout
		if r.Passed = without(r.Passed, op.Nodes); r.Kind != restart && len(late) > 0 {
			r.Unreverted, r.Verdict = union(r.Unreverted, late), why
		}
		release(op)
	})
}

// lacks returns why a node does not have its target in force, or "". refused is set if waiting will not help.
func (s *step) lacks(b *metapb.BatchNode) (why string, refused bool) {
	report := s.report(s.m, b.NodeId)
	switch failure := report.GetRestartFailure(); {
	case s.state.member(b.NodeId) == nil:
		return "has left the cluster", true
	case s.r.Kind == config && !s.r.Reverting && b.Incarnation != 0 &&
		s.state.member(b.NodeId).Incarnation != b.Incarnation:
		return "restarted unexpectedly", true // the new settings may have crashed it
	case !s.up(b.NodeId):
		return "is down", false
	case report == nil && (s.r.Kind == config || s.heard[b.NodeId].Incarnation == b.Incarnation):
		return unreported, false
	case report == nil || report.Restarting:
		return "is restarting", false
	case failure.GetOpId() == s.op.OpId && failure.GetBinary() == s.binary(b.NodeId):
		return failure.Reason, true
	case s.restartOf(b) != nil:
		return "is about to restart", false
	}
	if why, refused := s.lacksDocument(b.NodeId); why != "" {
		return why, refused
	}
	if behind := s.survey.Behind(b.NodeId); behind != "" {
		return "has not caught up: " + behind, false
	}
	return "", false
}

// lacksDocument is the part of lacks that concerns a document. A version is in force only if the settings that the node
// reads back are the same.
func (s *step) lacksDocument(id uint64) (why string, refused bool) {
	version := s.r.To
	if s.r.Reverting {
		version = s.r.From
	}
	switch doc := s.status(id); {
	case s.r.Kind != config:
	case doc.GetRefusal() != "":
		return fmt.Sprintf("refused v%d: %s", version, doc.Refusal), true
	case doc.GetVersion() != version || doc.GetPending() != "":
		return fmt.Sprintf("has not applied v%d: %s", version, cmp.Or(doc.GetPending(), "it is working on it")), false
	case len(doc.GetDifferences()) > 0:
		return fmt.Sprintf("does not have v%d in force: %s", version, strings.Join(doc.Differences, ", ")), false
	}
	return "", false
}

// restartOf returns the restart that a node still needs, or nil. It names the start that has to end, so that a repeated
// answer causes no second restart.
func (s *step) restartOf(b *metapb.BatchNode) *metapb.RestartTarget {
	n := s.state.member(b.NodeId)
	if report := s.report(s.m, b.NodeId); report == nil || report.Restarting || !s.up(b.NodeId) {
		return nil
	}
	if s.r.Kind == restart && !s.r.Reverting && n.Incarnation == b.Incarnation ||
		s.r.Kind == upgrade && n.Version != s.binary(b.NodeId) {
		return &metapb.RestartTarget{OpId: s.op.OpId, Incarnation: n.Incarnation, Binary: s.binary(b.NodeId)}
	}
	return nil
}

// binary returns the version that a node should run, or "" if any will do.
func (s *step) binary(id uint64) string {
	if s.r.Reverting {
		return s.r.Former[id]
	}
	return s.r.Binary
}

// blocked reports whether a node has to restart, but another one has failed since the batch was judged safe. Otherwise
// it permits the restart.
func (s *step) blocked(b *metapb.BatchNode) bool {
	target := s.restartOf(b)
	if target == nil {
		return false
	}
	if b.Incarnation == 0 && s.settling() { // Resume set 0: the batch was baking, so replicas may still be moving to it
		return true
	}
	stopping := s.op.Nodes
	if s.r.Reverting { // while the batch was baking, it may have received two voters of one range
		stopping = union(s.m.late, []uint64{b.NodeId})
	}
	if why := s.unsafe(stopping); why != "" {
		s.wait("%s is not safe to stop: %s", base.NodeID(b.NodeId), why)
		return true
	}
	if s.m.asked != b.NodeId { // it may have been down for most of its deadline
		s.m.asked, s.m.progress = b.NodeId, s.now
	}
	s.m.permit = permit{b.NodeId, target, s.now.Add(permitLasts)}
	return false
}

// end ends the rollout. Nodes that are down get the stable version of a document before they serve again; they are not
// restarted.
func (s *step) end(down []uint64) *Change {
	state, outcome := done, fmt.Sprintf("%d of %d nodes changed", len(s.r.Passed), len(s.r.Passed)+len(down))
	if s.r.Reverting {
		state, outcome = cancelled, "cancelled"
		if s.r.Failure != "" {
			state, outcome = failed, s.r.Failure
		}
		down = union(down, filter(s.r.Unreverted, func(id uint64) bool { return s.state.member(id) != nil }))
		if s.r.Kind != restart && len(down) == 0 {
			outcome += "; rolled back"
		}
	}
	switch nodes := operation.FormatNodes(down); {
	case len(down) == 0:
	case s.r.Reverting:
		outcome += "; rolled back except for " + nodes + ", which did not confirm it"
		if len(s.r.Unreverted) > 0 {
			outcome += " (" + s.r.Verdict + ")"
		}
	case s.r.Kind == config:
		outcome += "; down, and changed on return: " + nodes
	default:
		outcome += "; down, and skipped: " + nodes
	}
	c := s.change(outcome, func(op *metapb.Operation) { op.State, op.Outcome = state, outcome })
	if state == done && s.r.Kind == config {
		c.Document = complete(s.state.Document(s.r.Document), s.r)
	}
	return c
}

// fail stops the rollout: it rolls back, or waits for an operator.
func (s *step) fail(format string, args ...any) *Change {
	why := fmt.Sprintf(format, args...)
	return s.change("failed: "+why, func(op *metapb.Operation) {
		if op.Rollout.Failure = why; s.r.Policy.PauseOnFailure {
			op.State = paused
		} else {
			revert(op)
		}
	})
}

func (s *step) change(what string, f func(*metapb.Operation)) *Change {
	op := operation.Changed(s.op, s.nowMicros, f)
	scope := s.state.scope(op.Rollout)
	op.Total, op.Left = uint64(len(scope)), uint64(len(without(scope, op.Rollout.Passed)))
	return &Change{Op: op, What: what}
}

// unreported is true of every node for a moment after each step, so wait mentions it only if it lasts.
const unreported = "has not reported yet"

func (s *step) wait(format string, args ...any) *Change {
	if why := fmt.Sprintf(format, args...); !strings.HasSuffix(why, unreported) || s.now.Sub(s.m.since) > deafAfter {
		s.m.waiting = why
	}
	return nil
}

func (s *step) up(id uint64) bool { return !s.down(s.now, id) }

// silent reports whether a node has no recent report.
func (s *step) silent(id uint64) bool {
	return s.report(s.m, id) == nil || s.now.Sub(s.heard[id].at) > deafAfter
}

// unsafe judges a batch together with all other nodes that may stop.
func (s *step) unsafe(batch []uint64) string {
	if s.r.Policy.Force {
		return ""
	}
	return s.survey.Unsafe(union(batch, s.state.away(s.op)), s.r.Kind != config)
}

// status returns what a node reports about the rollout's document, or nil.
func (s *step) status(id uint64) *metapb.DocumentStatus {
	for _, doc := range s.report(s.m, id).GetDocuments() {
		if doc.Name == s.r.Document {
			return doc
		}
	}
	return nil
}
