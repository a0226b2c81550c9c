package scheduler

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
)

// entry tracks a decision in flight. The scheduler first obtains a reservation from each node that receives a replica,
// and then assigns the decision to the range's leader. The entry ends when the decision is done or abandoned. If an
// abandoned decision was already assigned, it is withdrawn first (withdraw.go). Entries exist only in memory.
type entry struct {
	id             base.RangeID
	keyspace       base.KeyspaceID
	seq            uint64
	decision       allocator.Decision
	operationID    uint64
	since          base.Instant
	progressAt     base.Instant             // time of the last progress
	seenGeneration uint64                   // the range's generation at the last advance
	reservations   map[base.NodeID]*request // by node that receives a replica
	assignment     request                  // sent to the range's leader
	assignedTo     base.NodeID              // receiver of the last assignment
	accepted       bool                     // the leader has accepted the assignment
	acceptedAt     base.Instant             // when the leader first accepted it
	leaderDone     bool                     // the leader reported it as done
	lastStep       string                   // the last step that the leader took
	waitingFor     string                   // what the leader waits for, or why it did not answer
	bytesSent      uint64                   // bytes of a snapshot in flight
	bytesTotal     uint64
	abandoned      *abandonment // nil while the decision stands

	// plannedNeeds are the shard's needs for which the planner has chosen the nodes.
	plannedNeeds []allocator.Need
	// choseUnsteady is set if the new leader was unsteady already when the planner chose it, as a last resort.
	choseUnsteady bool
	// filledInPlace lists the nodes for which only the leader can tell that their data has arrived.
	filledInPlace []base.NodeID

	rebuild    request // sent to the node that rebuilds its copy in place
	isSetAside bool    // that node has set the old data aside
}

// request is a message that is renewed periodically.
type request struct {
	nextSend        base.Instant // when to send the request again
	firstUnanswered base.Instant // when the oldest unanswered copy was sent; 0 if all are answered
	lastSent        base.Instant // when the newest copy was sent
	grantedUntil    base.Instant // when the reservation expires, counted from the time of sending
	refused         string
}

func (a *request) markSent(now base.Instant, renew time.Duration) {
	if a.firstUnanswered == 0 {
		a.firstUnanswered = now
	}
	a.lastSent, a.nextSend = now, now.Add(renew)
}

// addEntry starts a decision. It returns nil if the range has changed meanwhile.
func (s *Scheduler) addEntry(dec allocator.Decision) *entry {
	r := s.ranges[dec.Range]
	if r == nil || s.ledger[dec.Range] != nil || base.Generation(r.desc.Generation) != dec.Generation {
		return nil
	}
	s.seq++
	e := &entry{
		id:             dec.Range,
		keyspace:       base.KeyspaceID(r.desc.KeyspaceId),
		seq:            s.seq,
		decision:       dec,
		since:          s.now,
		progressAt:     s.now,
		seenGeneration: r.desc.Generation,
		reservations:   make(map[base.NodeID]*request),
		plannedNeeds:   r.needs,
		choseUnsteady:  s.isUnsteady(dec.Leader),
		filledInPlace:  goalOf(&dec).FilledInPlace(r.desc),
	}
	for _, n := range dec.Adds {
		// A shard needs a reservation even if its learner exists: the database may still be copying, and may yet refuse
		// the copy.
		if (desc.ReplicaOn(r.desc, n) == nil || r.desc.Shard != nil) && !dec.InPlace {
			e.reservations[n] = &request{}
		}
	}
	if op := s.relocations[dec.Range]; op != nil && dec.Goal == allocator.GoalRequested {
		e.operationID = op.OpId
	}
	s.ledger[dec.Range] = e
	s.snap.Begin(dec)
	s.trials.OnBegun(&dec)
	s.emitEvent(e, Decided, Describe(&dec))
	return e
}

// end removes an entry and releases its reservations.
func (s *Scheduler) end(e *entry, kind EventKind, what string) {
	if kind == Done {
		s.trials.OnDone(&e.decision, s.now)
	}
	s.removeEntry(e)
	s.emitEvent(e, kind, what)
}

func (s *Scheduler) removeEntry(e *entry) {
	for _, n := range slices.Sorted(maps.Keys(e.reservations)) {
		if e.reservations[n].lastSent != 0 {
			s.send(Action{
				Node:  n,
				Range: e.id,
				Seq:   e.seq,
				Reserve: &kvpb.ReserveRequest{
					Scheduler: uint64(s.cfg.Node),
					Seq:       e.seq,
					RangeId:   uint64(e.id),
					Release:   true,
				},
			})
		}
	}
	delete(s.ledger, e.id)
	s.snap.End(e.id)
	s.awaitReports(&e.decision)
	s.planSoon()
}

func (s *Scheduler) emitEvent(e *entry, kind EventKind, what string) {
	ev := Event{
		Kind:       kind,
		Range:      e.id,
		Seq:        e.seq,
		Generation: e.decision.Generation,
		Goal:       e.decision.Goal,
		What:       what,
		Reason:     e.decision.Reason,
		Decision:   &e.decision,
		Operation:  e.operationID,
	}
	if r := s.ranges[e.id]; r != nil {
		ev.Descriptor = r.desc
	}
	switch kind {
	case Decided:
		ev.Scores = e.decision.Scores
	case Done, Abandoned, Withdrawn:
		ev.Took = s.now.Sub(e.since)
	}
	s.events = append(s.events, ev)
}

// Describe returns the change that a decision makes, for operators.
func Describe(dec *allocator.Decision) string {
	if dec.InPlace {
		return fmt.Sprintf("rebuild the copy on %s", dec.Repairs)
	}
	var parts []string
	add := func(what string, nodes []base.NodeID) {
		if len(nodes) > 0 {
			parts = append(parts, what+" "+formatNodes(nodes))
		}
	}
	added := map[allocator.Kind][]base.NodeID{}
	for _, n := range dec.Adds {
		added[dec.KindOn(n)] = append(added[dec.KindOn(n)], n)
	}
	add("add a replica on", added[allocator.Copy])
	add("add a witness on", added[allocator.Witness])
	add("add an observer on", added[allocator.Observer])
	add("remove the one on", dec.Removes)
	if dec.Leader != 0 {
		parts = append(parts, fmt.Sprintf("leader %s", dec.Leader))
	}
	if len(parts) == 0 {
		return "complete an interrupted change"
	}
	return strings.Join(parts, ", ")
}

func formatNodes(nodes []base.NodeID) string {
	names := make([]string, len(nodes))
	for i, n := range nodes {
		names[i] = n.String()
	}
	return strings.Join(names, " and ")
}

// achieved reports whether the descriptor has the replicas that the decision asks for. It cannot check the leader,
// which a descriptor does not record.
func achieved(m *metapb.RangeDescriptor, dec *allocator.Decision) bool {
	if len(dec.Voters) == 0 {
		return change.GoalOf(m).MatchesReplicas(m)
	}
	return goalOf(dec).MatchesReplicas(m)
}

// advance takes the next step of one entry.
func (s *Scheduler) advance(e *entry) {
	r := s.ranges[e.id]
	if e.abandoned != nil {
		s.withdraw(e, r)
		return
	}
	if r.desc.Generation != e.seenGeneration {
		e.seenGeneration, e.progressAt = r.desc.Generation, s.now
	}
	if s.isProgressing(e, r) {
		e.progressAt = s.now
	}
	if e.decision.InPlace {
		s.advanceRebuild(e, r)
		return
	}
	// A hand-over lasts until the successor reports that it leads, even if an answer has said so earlier. Until then,
	// the planner would count the range for its former leader, or for no node, and would balance by wrong sums.
	isLed := e.decision.Leader == 0 || r.leader == e.decision.Leader
	if achieved(r.desc, &e.decision) && isLed && (e.leaderDone || len(e.filledInPlace) == 0) {
		s.countRepair(e)
		s.end(e, Done, Describe(&e.decision))
		return
	}
	if n := lostVoter(e, r); n != 0 {
		// The decision's own steps never remove a voter that the decision keeps, so another scheduler has removed it.
		s.end(e, Abandoned, fmt.Sprintf("another scheduler changed the range: the replica on %s is gone", n))
		return
	}
	if why := s.whyObsolete(e, r); why != "" {
		s.abandon(e, why, 0 /* backoff */)
		return
	}
	if why := s.whyInfeasible(e, r); why != "" {
		s.abandon(e, why, e.backoffAfterFailure())
		return
	}
	if why := s.whyStalled(e, r); why != "" {
		s.abandonFailed(e, why, e.backoffAfterFailure())
		return
	}
	s.reserve(e, r)
	if e.accepted && r.leader != e.assignedTo && r.leader != 0 {
		e.assignment.nextSend = s.now // the new leader has not received the assignment
	}
	if s.missingReservation(e, r) == "" && s.now >= e.assignment.nextSend {
		e.assignment.markSent(s.now, change.AssignRenew)
		e.assignedTo = r.leader
		s.send(Action{Node: r.leader, Range: e.id, Seq: e.seq, Descriptor: r.desc, Assign: &kvpb.Assignment{
			Scheduler:          uint64(s.cfg.Node),
			Seq:                e.seq,
			ExpectedGeneration: uint64(e.decision.Generation),
			Voters:             nodeIDsToProto(e.decision.Voters),
			Witnesses:          nodeIDsToProto(e.decision.Witnesses),
			Observers:          nodeIDsToProto(e.decision.Observers),
			Leader:             uint64(e.decision.Leader),
			Reason:             e.decision.Reason,
			TimeoutMicros:      uint64(change.AssignTimeout / time.Microsecond),
			OpId:               e.operationID,
			NeedsFit:           e.decision.NeedsFit,
		}})
	}
}

// isProgressing reports whether a storage advances with work for which the decision waits: a new copy, or the leader's
// preparation of a hand-over. That is the last step, so the leader's other work does not excuse a copy that stalls.
func (s *Scheduler) isProgressing(e *entry, r *rangeInfo) bool {
	advances := func(n base.NodeID) bool { return s.faultOf(r, n).Progressing }
	isCopying := slices.ContainsFunc(e.decision.Adds, func(n base.NodeID) bool { return slices.Contains(r.behind, n) })
	handsOver := cmp.Or(e.decision.Leader, r.leader) != r.leader || slices.Contains(e.decision.Removes, r.leader)
	return slices.ContainsFunc(e.decision.Adds, advances) || handsOver && !isCopying && advances(r.leader)
}

// send queues an action for the next return of Step.
func (s *Scheduler) send(a Action) { s.queue = append(s.queue, a) }

// lostVoter returns a node that should have kept its replica and lost it, or 0.
func lostVoter(e *entry, r *rangeInfo) base.NodeID {
	for _, n := range e.decision.Voters {
		if e.reservations[n] == nil && desc.ReplicaOn(r.desc, n) == nil {
			return n
		}
	}
	return 0
}

// whyInfeasible returns the reason why the decision can no longer be carried out, or "".
func (s *Scheduler) whyInfeasible(e *entry, r *rangeInfo) string {
	for _, n := range e.decision.Adds {
		rep := desc.ReplicaOn(r.desc, n)
		if rep != nil && rep.Role != metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
			continue
		}
		if why := s.whyCannotReceive(n, rep == nil); why != "" {
			return fmt.Sprintf("%s %s", n, why)
		}
	}
	if n := s.nodes[e.decision.Leader]; e.decision.Leader != 0 &&
		(n == nil || n.view.State != allocator.Active || n.view.Draining) {
		return fmt.Sprintf("%s must not lead any more", e.decision.Leader)
	}
	if e.assignment.lastSent == 0 && s.now.Sub(e.since) >= maxReserveWait {
		return s.missingReservation(e, r)
	}
	return ""
}

// whyStalled describes a decision that has made no progress for too long, or returns "".
func (s *Scheduler) whyStalled(e *entry, r *rangeInfo) string {
	if patience := NoProgressTimeout + 2*r.copyTime; s.now.Sub(e.progressAt) >= patience {
		return fmt.Sprintf("no progress for %s: %s", patience, s.waitReason(e))
	}
	return ""
}

// whyCannotReceive returns the reason why a node can no longer take its replica, or "". notStarted is set if the node
// has no learner yet.
func (s *Scheduler) whyCannotReceive(id base.NodeID, notStarted bool) string {
	n := s.nodes[id]
	switch {
	case n == nil:
		return "is no longer a member"
	case n.view.State != allocator.Active && n.view.State != allocator.Suspect:
		return fmt.Sprintf("is no longer active: %s", n.record.Reason)
	case notStarted && n.view.State == allocator.Suspect:
		return "is suspect"
	case notStarted && n.view.Cordoned:
		return "was cordoned"
	}
	return ""
}

// whyObsolete returns the reason why the decision is no longer needed, or "". A node that recovers does not make the
// decision obsolete once the removal of a replica has started.
func (s *Scheduler) whyObsolete(e *entry, r *rangeInfo) string {
	if op := s.relocations[e.id]; e.decision.Goal == allocator.GoalRequested &&
		(op == nil || op.OpId != e.operationID) {
		return "the operation ended"
	}
	if r.desc.Shard.GetPaused() {
		return desc.ShardPaused
	}
	if why := s.whyOutgrown(e, r); why != "" {
		return why
	}
	// If the intended leader cannot take over, abandon the decision only if it is a pure leadership transfer.
	// Abandoning a decision that also moves copies would waste the data copied so far, and its new copy may yet become
	// able to lead.
	onlyHandsOver := len(e.decision.Adds)+len(e.decision.Removes) == 0
	becameUnsteady := s.isUnsteady(e.decision.Leader) && !e.choseUnsteady
	mustNotLead := becameUnsteady || s.cannotTakeOver(r, e.decision.Leader)
	if onlyHandsOver && e.decision.Goal != allocator.GoalRequested && mustNotLead {
		return fmt.Sprintf("%s cannot take over now", e.decision.Leader)
	}
	for _, id := range e.decision.Voters {
		if op := s.stopping[id]; op != 0 && !isVoter(r.desc, id) {
			return fmt.Sprintf("operation %d may stop %s", op, id)
		}
	}
	if len(e.decision.Removes) == 0 || desc.Joint(r.desc) ||
		len(e.decision.Adds) == 0 && s.faultOf(r, e.decision.Removes[0]).Effect >= allocator.Unfit {
		return ""
	}
	for _, id := range e.decision.Removes {
		if n := s.nodes[id]; n == nil || !n.mayKeepReplicas(e.decision.Goal) || !isVoter(r.desc, id) {
			return ""
		}
	}
	if e.decision.Repairs != 0 && !s.hasRecovered(r, e.decision.Repairs) {
		return ""
	}
	if e.decision.Goal == allocator.GoalDrain {
		return fmt.Sprintf("%s is no longer leaving or slow", formatNodes(e.decision.Removes))
	}
	return fmt.Sprintf("%s is back", formatNodes(e.decision.Removes))
}

// mayKeepReplicas reports whether the goal has no more reason to take replicas off the node.
func (n *node) mayKeepReplicas(g allocator.Goal) bool {
	switch g {
	case allocator.GoalQuorum, allocator.GoalReplace:
		return n.view.State == allocator.Active
	case allocator.GoalDrain:
		return n.view.State == allocator.Active && n.view.Slow == ""
	}
	return false
}

// reserve requests reservations, and renews them until the replica votes.
func (s *Scheduler) reserve(e *entry, r *rangeInfo) {
	for _, n := range slices.Sorted(maps.Keys(e.reservations)) {
		a := e.reservations[n]
		if s.now < a.nextSend || isVoter(r.desc, n) {
			continue
		}
		a.markSent(s.now, reserveRenew)
		req := &kvpb.ReserveRequest{
			Scheduler: uint64(s.cfg.Node), Seq: e.seq, RangeId: uint64(e.id), Bytes: uint64(e.decision.BytesFor(n)),
			TimeoutMicros: uint64(ReserveTimeout / time.Microsecond), Urgent: urgent(e.decision.Goal),
		}
		action := Action{Node: n, Range: e.id, Seq: e.seq, Descriptor: r.desc, Reserve: req}
		if r.desc.Shard != nil && e.decision.KindOn(n) != allocator.Witness {
			req.Group, req.Needs = r.desc.Shard.Group, NeedsToProto(r.needs)
			req.Started = desc.ReplicaOn(r.desc, n) != nil
			action.Source = cmp.Or(base.NodeID(r.desc.ShardLeader.GetNodeId()), r.leader)
		}
		s.send(action)
	}
}

// urgent reports whether reservations for the goal take precedence over reservations that only improve placement.
// Unlike the allocator's notion of urgency, this includes relocations and drains.
func urgent(g allocator.Goal) bool { return g >= allocator.GoalJoint && g <= allocator.GoalFactor }

// isVoter reports whether the replica on n votes, and is not being removed.
func isVoter(m *metapb.RangeDescriptor, n base.NodeID) bool {
	rep := desc.ReplicaOn(m, n)
	if rep == nil {
		return false
	}
	inNew, _ := desc.Votes(rep.Role)
	return inNew
}

// missingReservation describes a reservation that is still missing, or returns "" if the decision may be assigned. A
// replica that already exists needs no reservation.
func (s *Scheduler) missingReservation(e *entry, r *rangeInfo) string {
	for _, n := range slices.Sorted(maps.Keys(e.reservations)) {
		a := e.reservations[n]
		switch {
		case desc.ReplicaOn(r.desc, n) != nil || s.now < a.grantedUntil:
		case a.refused != "":
			return fmt.Sprintf("%s %s", n, a.refused)
		default:
			return fmt.Sprintf("%s has not answered the reservation", n)
		}
	}
	return ""
}

// waitReason returns what the entry waits for, or "".
func (s *Scheduler) waitReason(e *entry) string {
	if e.abandoned != nil {
		return fmt.Sprintf("abandoned: %s; waiting for the range's leader to confirm", e.abandoned.reason)
	}
	if why := s.missingReservation(e, s.ranges[e.id]); why != "" {
		return "waiting because " + why
	}
	switch {
	case e.waitingFor != "":
		return "waiting because " + e.waitingFor
	case !e.accepted:
		return "waiting for the range's leader to answer"
	}
	return ""
}

// OnReserved handles a node's answer to a Reserve action. err is set if it did not answer.
func (s *Scheduler) OnReserved(
	id base.RangeID, n base.NodeID, seq uint64, m *kvpb.ReserveResponse, err error, now base.Instant,
) {
	s.setDue(now)
	e := s.ledger[id]
	if e == nil || e.seq != seq || e.reservations[n] == nil {
		return
	}
	a := e.reservations[n]
	first := a.firstUnanswered
	a.firstUnanswered = 0
	switch {
	case err != nil:
		a.refused, a.nextSend = fmt.Sprintf("does not answer: %v", err), now.Add(DecideRetry)
	case m.GetFinal():
		s.onRefused(e, n, m.Refused)
	case m.GetGranted():
		if first != 0 {
			a.grantedUntil = first.Add(ReserveTimeout)
		}
		a.refused = ""
	default:
		a.grantedUntil, a.refused = 0, m.GetRefused()
		a.nextSend = now.Add(max(time.Duration(m.GetRetryAfterMicros())*time.Microsecond, DecideRetry))
	}
}

// onRefused abandons a decision because a node's storage refuses the copy, and excludes that node for a while.
func (s *Scheduler) onRefused(e *entry, n base.NodeID, reason string) {
	reasons := map[base.NodeID]string{n: reason}
	maps.Copy(reasons, s.refusals[e.id].reasons)
	s.refusals[e.id] = refusals{s.now.Add(refusalTTL), reasons}
	s.updatePlanner(e.id)
	if e.abandoned == nil {
		s.abandonFailed(e, fmt.Sprintf("%s refused the copy: %s", n, reason), 0 /* backoff */)
	}
}

// OnAssigned handles a node's answer to an Assign action. err is set if no leader was found, or if the leader did not
// answer.
func (s *Scheduler) OnAssigned(
	id base.RangeID, seq uint64, responder base.NodeID, m *kvpb.AssignResponse, err error, now base.Instant,
) {
	s.setDue(now)
	if m.GetDescriptor_().GetRangeId() == uint64(id) && s.ranges[id] != nil {
		s.Update(m.Descriptor_)
	}
	e := s.ledger[id]
	if e == nil || e.seq != seq {
		return
	}
	if e.abandoned != nil {
		s.onWithdrawResponse(e, responder, m, err)
		return
	}
	switch {
	case err != nil:
		e.waitingFor = fmt.Sprintf("the range's leader does not answer: %v", err)
		e.assignment.nextSend = now.Add(DecideRetry)
	case m.GetRefused() == "":
		if !e.accepted {
			e.accepted, e.acceptedAt = true, now
			s.pollNewLeader(e)
			s.emitEvent(e, Assigned, fmt.Sprintf("accepted by %s", responder))
		}
		if m.BytesSent > e.bytesSent {
			e.progressAt = now
		}
		e.lastStep, e.waitingFor, e.leaderDone = m.Doing, m.Waiting, m.Done
		e.bytesSent, e.bytesTotal = m.BytesSent, m.BytesTotal
	case achieved(s.ranges[id].desc, &e.decision) && e.hasHandedOver(s.ranges[id].desc, responder):
		s.onAlreadyDone(e)
	case m.GetDescriptor_().GetGeneration() > uint64(e.decision.Generation):
		// The range has changed, so no leader will accept the assignment. The next pass decides again.
		s.end(e, Abandoned, fmt.Sprintf("%s: %s", responder, m.Refused))
	default:
		e.accepted, e.waitingFor = false, fmt.Sprintf("%s: %s", responder, m.Refused)
	}
}

// hasHandedOver reports whether the decision names no leader, or whether that node leads. Either it has answered an
// assignment itself, or the descriptor of the shard names it.
func (e *entry) hasHandedOver(d *metapb.RangeDescriptor, responder base.NodeID) bool {
	leader := e.decision.Leader
	return leader == 0 || leader == responder || leader == base.NodeID(d.ShardLeader.GetNodeId())
}

// onAlreadyDone handles an assignment that was refused because a former leader has done the work.
func (s *Scheduler) onAlreadyDone(e *entry) {
	e.leaderDone = true
	if n := s.nodes[e.decision.Leader]; n != nil && s.ranges[e.id].leader != e.decision.Leader {
		n.nextReport = min(n.nextReport, s.now)
	}
}

// isUnsteady reports whether a node has lost its leaders so recently that it should get none back yet.
func (s *Scheduler) isUnsteady(id base.NodeID) bool {
	n := s.nodes[id]
	return n != nil && n.view.Unsteady
}
