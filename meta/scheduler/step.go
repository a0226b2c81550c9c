package scheduler

import (
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// Step advances the decisions in flight, and runs the planner if a pass is due. It returns the messages to send and the
// events to log. Call it at the time that Wake returns, and after every answer; additional calls do no harm.
func (s *Scheduler) Step(now base.Instant) (out []Action, events []Event) {
	s.now, s.due = now, false
	if !s.started {
		s.started, s.startedAt, s.nextPass = true, now, now.Add(DecideGrace)
	}
	s.requestReports()
	s.endSettling()
	s.applyPendingLoads()
	s.applyShardLoads()
	switch {
	case s.hasPlanned || !s.allReported():
	case s.isClusterNew():
		s.nextPass = now
	case s.isAnyNodeDraining():
		s.nextPass = now
		s.balanceFrom = s.startedAt.Add(DecideGrace) // the predecessor's decisions are still taking effect
	}
	for _, id := range slices.Sorted(maps.Keys(s.pauses)) {
		if now >= s.pauses[id].until {
			delete(s.pauses, id)
			s.updatePlanner(id)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(s.refusals)) {
		if now >= s.refusals[id].until {
			delete(s.refusals, id)
			s.updatePlanner(id)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(s.ledger)) {
		s.advance(s.ledger[id])
	}
	if s.haveNodes && now >= s.nextPass {
		s.nextPass, s.lastPass = now.Add(DecideInterval), now
		s.plan()
	}
	out, s.queue = s.queue, nil
	events, s.events = s.events, nil
	return out, events
}

// isClusterNew reports whether the index is empty, or one of the first ranges still has only the replica with which it
// was created. The founders of the cluster do not serve until that changes, so they must not wait for DecideGrace.
func (s *Scheduler) isClusterNew() bool {
	for id := base.RangeRoot; id <= base.RangeDefault; id++ {
		if r := s.ranges[id]; r != nil && r.desc.Generation == 1 && len(r.desc.Replicas) == 1 {
			return true
		}
	}
	return len(s.ranges) == 0 // the index of a new cluster lists the first ranges only after a moment
}

// isAnyNodeDraining reports whether a node has to give up its leaders. That may be why this scheduler has started, and
// the drain must not stand still for DecideGrace.
func (s *Scheduler) isAnyNodeDraining() bool {
	for _, n := range s.nodes {
		if n.record.Draining && len(n.leads) > 0 {
			return true
		}
	}
	return false
}

// allReported reports whether every node has reported the ranges that it leads.
func (s *Scheduler) allReported() bool {
	for _, n := range s.nodes {
		if n.reportVersion == 0 && !isGone(n.record.State) {
			return false
		}
	}
	return s.haveNodes
}

// planSoon moves the next pass forward, because there may be more to decide.
func (s *Scheduler) planSoon() {
	s.planWithin(min(max(time.Duration(len(s.ranges))*decideSoonPerRange, minDecideSoon), maxDecideSoon))
}

// planWithin makes the next pass follow the previous one after the given interval at the latest.
func (s *Scheduler) planWithin(interval time.Duration) {
	if s.hasPlanned {
		s.nextPass = min(s.nextPass, max(s.now, s.lastPass.Add(interval)))
	}
}

// plan runs the planner and starts its decisions.
func (s *Scheduler) plan() {
	s.hasPlanned = true
	decisions, withheld := s.decide()
	s.lastBlockedGoals = withheld
	unseen := s.snap.Unprocessed() > 0
	if unseen || len(decisions) == s.policy.Moves {
		s.planSoon() // one pass looks only at part of the changes, and makes a limited number of decisions
	}
	switch {
	case len(decisions) > 0 || len(s.ledger) > 0 || unseen:
		s.idleSince = 0
	case s.idleSince == 0:
		s.idleSince = s.now
	}
	s.reportBlocked()
	s.yieldToVoterWork()
	for _, dec := range decisions {
		if e := s.addEntry(dec); e != nil {
			s.advance(e)
		}
	}
}

// blockedGoal is the reason why a goal is blocked, and since when.
type blockedGoal struct {
	since    base.Instant
	why      string
	reported bool // a Blocked event was emitted
}

// reportBlocked emits a Blocked event when a goal has been blocked for reportBlockedAfter, or at once if the cause is a
// mass failure. It emits an Unblocked event when such a goal is no longer blocked.
func (s *Scheduler) reportBlocked() {
	blocked := make(map[allocator.Goal]blockedGoal)
	for _, w := range s.lastBlockedGoals {
		h, ok := blocked[w.Goal] // a goal may have several reasons
		if !ok {
			h, ok = s.blocked[w.Goal]
		}
		if !ok {
			h.since = s.now
		}
		h.why = w.Reason
		if !h.reported && (w.Guard || s.now.Sub(h.since) >= reportBlockedAfter) {
			h.reported = true
			event := Event{Kind: Blocked, Goal: w.Goal, Range: w.Range, What: w.Reason}
			if r := s.ranges[w.Range]; r != nil {
				event.Descriptor = r.desc
			}
			s.events = append(s.events, event)
		}
		blocked[w.Goal] = h
	}
	for _, g := range slices.Sorted(maps.Keys(s.blocked)) {
		if _, still := blocked[g]; !still && s.blocked[g].reported {
			s.events = append(s.events, Event{Kind: Unblocked, Goal: g, What: s.blocked[g].why})
		}
	}
	s.blocked = blocked
}

// requestReports asks nodes for the ranges that they lead.
func (s *Scheduler) requestReports() {
	for _, id := range slices.Sorted(maps.Keys(s.nodes)) {
		n := s.nodes[id]
		if s.now < n.nextReport || isGone(n.record.State) {
			continue
		}
		n.nextReport = s.now.Add(ReportInterval)
		s.send(Action{
			Node: id,
			Report: &kvpb.ReportRequest{
				After:       n.reportVersion,
				Incarnation: n.incarnation,
				KeyspaceId:  uint64(s.cfg.Index),
			},
		})
	}
}

// pollNewLeader requests an early report from the node that should soon lead a range. Descriptors do not record the
// leader, and the next regular report may be seconds away. The interval grows with the time waited.
func (s *Scheduler) pollNewLeader(e *entry) {
	n, r := s.nodes[e.decision.Leader], s.ranges[e.id]
	if n == nil || r == nil || !e.accepted || e.abandoned != nil || r.leader == e.decision.Leader {
		return
	}
	n.nextReport = min(n.nextReport, s.now.Add(max(reportSoon, s.now.Sub(e.acceptedAt)/2)))
}

// isGone reports whether a node in this state leads nothing, whatever it reported.
func isGone(s metapb.NodeState) bool {
	return s == metapb.NodeState_NODE_STATE_FAILED || s == metapb.NodeState_NODE_STATE_LEFT ||
		s == metapb.NodeState_NODE_STATE_REPLACED
}

// Wake returns when to call Step if nothing happens before.
func (s *Scheduler) Wake() base.Instant {
	at := s.nextPass
	if !s.haveNodes {
		at = base.Never // until SetNodes is called
	}
	if s.due || !s.started {
		return s.now
	}
	for _, n := range s.nodes {
		if !isGone(n.record.State) {
			at = min(at, n.nextReport)
		}
	}
	for _, e := range s.ledger {
		if e.abandoned != nil {
			at = min(at, e.abandoned.nextSend, e.assignment.lastSent.Add(withdrawTimeout))
			continue
		}
		if e.decision.InPlace {
			continue // the passes are frequent enough
		}
		if s.missingReservation(e, s.ranges[e.id]) == "" {
			at = min(at, e.assignment.nextSend)
		}
		for n, a := range e.reservations {
			if !isVoter(s.ranges[e.id].desc, n) {
				at = min(at, a.nextSend)
			}
		}
	}
	for _, p := range s.pauses {
		at = min(at, p.until)
	}
	if len(s.pendingLoads) > 0 {
		at = min(at, s.pendingLoads[0].dueAt)
	}
	return at
}

// setDue records that Step has something to do.
func (s *Scheduler) setDue(now base.Instant) { s.now, s.due = max(s.now, now), true }

// IdleSince returns when the scheduler ran out of moves in flight and of decisions to make, or 0 while there is work.
func (s *Scheduler) IdleSince() base.Instant { return s.idleSince }

// Size returns the number of decisions in flight.
func (s *Scheduler) Size() int { return len(s.ledger) }

// Pending returns the decisions in flight, ordered by range.
func (s *Scheduler) Pending() (out []Entry) {
	for _, id := range slices.Sorted(maps.Keys(s.ledger)) {
		e := s.ledger[id]
		shown := Entry{
			Range:     id,
			Keyspace:  e.keyspace,
			Seq:       e.seq,
			Decision:  e.decision,
			Since:     e.since,
			Assigned:  e.accepted,
			Doing:     e.lastStep,
			Waiting:   s.waitReason(e),
			Sent:      e.bytesSent,
			Size:      e.bytesTotal,
			Operation: e.operationID,
		}
		for _, n := range slices.Sorted(maps.Keys(e.reservations)) {
			if s.now < e.reservations[n].grantedUntil {
				shown.Reserved = append(shown.Reserved, n)
			}
		}
		out = append(out, shown)
	}
	return out
}

// Withheld returns the blocked goals of the last pass, without those that only wait for the maintenance window.
func (s *Scheduler) Withheld() []allocator.BlockedGoal {
	return slices.DeleteFunc(slices.Clone(s.lastBlockedGoals), func(b allocator.BlockedGoal) bool { return b.Window })
}
