package scheduler

import (
	"cmp"
	"maps"
	"slices"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// This file tells the planner whether ranges serve, and converts its totals of verdicts to messages.
//
// A hand-over, a split or a merge looks like a fault for a few seconds: no node reports a leader that is ready, and
// then the new leader reports that its followers are behind. So a range that has worked is excused for settleTime. The
// failure of a node or of a whole storage is never excused, and neither is a range that has not worked yet.

// serviceState is what the reports have shown of a range's service.
type serviceState struct {
	notServing bool // according to the last report of the range's leader
	hasWorked  bool // the range has been free of trouble, or was cut from another range
	troubled   bool
	settlesAt  base.Instant // when the trouble is no longer excused; 0 before the first step
	overdue    bool         // settlesAt has passed
}

// settling is an element of the queue of troubled ranges.
type settling struct {
	id base.RangeID
	at base.Instant
}

// repair counts the copies that a scheduler has built for a keyspace to replace or add voters.
type repair struct {
	began, lastEnd base.Instant
	copies         uint32
	bytes          uint64
	wasComplete    bool // Verdicts has reported that no copy is missing
}

// Verdicts returns the totals of the verdicts on all ranges, and the progress of repairs. See allocator.Snapshot.Totals
// for its cost.
func (s *Scheduler) Verdicts() *kvpb.Verdicts {
	if s.policyOutdated {
		s.SetPolicies(s.policyRecords)
	}
	out := Verdicts(s.snap, func(id base.RangeID) *metapb.RangeDescriptor { return s.ranges[id].desc })
	s.forgetFinishedRepairs(out.Totals)
	out.Repairs = s.repairProgress()
	for _, b := range s.lastBlockedGoals {
		if b.Window {
			out.AwaitingWindow = append(out.AwaitingWindow, GoalName(b.Goal))
		}
	}
	return out
}

// Verdicts returns the totals of a snapshot as a message. descriptor returns the descriptor of one of its ranges.
func Verdicts(snap *allocator.Snapshot, descriptor func(base.RangeID) *metapb.RangeDescriptor) *kvpb.Verdicts {
	out, isDown := &kvpb.Verdicts{}, map[uint64]bool{}
	for _, n := range snap.Nodes() {
		isDown[uint64(n.ID)] = n.State == allocator.Suspect || n.State == allocator.Failed || n.State == allocator.Left
		if n.State == allocator.Active || n.State == allocator.Leaving {
			out.LiveNodes = append(out.LiveNodes, uint64(n.ID))
		}
	}
	for _, t := range snap.Totals() {
		m, down := totalToProto(&t), map[uint64]bool{}
		for _, id := range t.Examples {
			d := descriptor(id)
			m.Ranges = append(m.Ranges, uint64(id))
			if d.Shard != nil {
				m.Shards = append(m.Shards, desc.ShardNumber(d))
			}
			for _, r := range d.Replicas {
				if isDown[r.NodeId] && r.Role != metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
					down[r.NodeId] = true
				}
			}
		}
		m.DownNodes, m.Leader = slices.Sorted(maps.Keys(down)), descriptor(t.Examples[0]).ShardLeader.GetNodeId()
		for i := 0; t.MayBeStuck && m.Stuck == "" && i < min(len(t.Examples), maxExplainedPerTotal); i++ {
			m.Stuck = whyStuck(Explain(snap, descriptor(t.Examples[i]), 0 /* from: any node */))
		}
		out.Totals = append(out.Totals, m)
	}
	return out
}

func totalToProto(t *allocator.Total) *kvpb.VerdictTotal {
	return &kvpb.VerdictTotal{
		KeyspaceId:        uint64(t.Keyspace),
		Count:             uint32(t.Count),
		MissingBytes:      uint64(t.MissingBytes),
		Waiting:           t.Waiting,
		Unknown:           t.Unknown,
		Outage:            uint32(t.Outage),
		Working:           uint32(t.Working),
		Wanted:            uint32(t.Wanted),
		WorkingWitnesses:  uint32(t.WorkingWitnesses),
		WantedWitnesses:   uint32(t.WantedWitnesses),
		Promised:          t.Promised.Name,
		PromisedRank:      uint32(t.Promised.Rank),
		Survives:          t.Survives.Name,
		SurvivesRank:      uint32(t.Survives.Rank),
		DependsOn:         t.DependsOn,
		Violated:          t.Violated,
		Motive:            uint32(t.Motive),
		OutOfSync:         t.OutOfSync,
		Alone:             t.Alone,
		WitnessSharesZone: t.WitnessSharesZone,
		Paused:            t.Paused,
	}
}

// VerdictOf returns the verdict that the ranges of a total share.
func VerdictOf(m *kvpb.VerdictTotal) allocator.Verdict {
	return allocator.Verdict{
		Unknown:           m.Unknown,
		Outage:            allocator.Outage(min(m.Outage, uint32(allocator.NoLeader))),
		Working:           int(m.Working),
		Wanted:            int(m.Wanted),
		WorkingWitnesses:  int(m.WorkingWitnesses),
		WantedWitnesses:   int(m.WantedWitnesses),
		Promised:          allocator.Survival{Rank: int(m.PromisedRank), Name: m.Promised},
		Survives:          allocator.Survival{Rank: int(m.SurvivesRank), Name: m.Survives},
		DependsOn:         m.DependsOn,
		Violated:          m.Violated,
		Motive:            allocator.Motive(m.Motive),
		OutOfSync:         m.OutOfSync,
		Alone:             m.Alone,
		WitnessSharesZone: m.WitnessSharesZone,
		Paused:            m.Paused,
	}
}

// whyStuck returns why the planner cannot move a range, or "" if the range is not stuck. If a constraint has excluded
// the last candidate nodes, the reason names that constraint.
func whyStuck(x *metapb.Explanation) string {
	if !x.Stuck {
		return ""
	}
	for _, rule := range slices.Backward(x.Sieve) {
		if len(rule.Excluded) > 0 && rule.Constraint != "" {
			return x.Reason + "; no free node " + rule.Text
		} else if len(rule.Excluded) > 0 {
			break
		}
	}
	return x.Reason
}

// PollReports makes the next step ask the nodes for their reports, except for nodes that have missed one or that were
// asked a moment ago.
func (s *Scheduler) PollReports() {
	for _, n := range s.nodes {
		if asked := n.nextReport.Add(-ReportInterval); n.missedReports == 0 {
			n.nextReport = min(n.nextReport, max(s.now, asked.Add(reportSoon)))
		}
	}
}

// IsNew reports whether the scheduler may have started in the middle of a hand-over. It cannot excuse that, because it
// has not seen the range work before.
func (s *Scheduler) IsNew() bool { return !s.started || s.now < s.startedAt.Add(settleTime) }

// isCutFromAnother reports whether a range that has just appeared in the index is the result of a split or a merge.
func isCutFromAnother(d *metapb.RangeDescriptor) bool {
	return d.Shard.GetOrigin() != nil || d.Shard == nil && len(d.Start) > 0
}

// updateService notes whether a range is in trouble, and returns its service. facts are the planner's.
func (s *Scheduler) updateService(r *rangeInfo, facts *allocator.Range) allocator.Service {
	troubled := r.leader == unknownLeader || r.service.notServing ||
		slices.ContainsFunc(facts.Replicas, func(p allocator.Replica) bool {
			return p.Role != allocator.Learner &&
				(slices.Contains(facts.Behind, p.Node) || facts.Faults[p.Node].Effect >= allocator.Unfit)
		})
	switch {
	case !troubled:
		r.service = serviceState{hasWorked: true}
	case !r.service.troubled:
		r.service.troubled = true
		if s.started {
			r.service.settlesAt = s.now.Add(settleTime)
		}
		s.settling = append(s.settling, settling{r.id(), r.service.settlesAt})
	}
	return r.currentService()
}

func (r *rangeInfo) currentService() allocator.Service {
	switch st := r.service; {
	case st.troubled && !st.overdue && st.hasWorked:
		return allocator.Settling
	case r.leader == unknownLeader && !st.overdue:
		return allocator.Unreported
	case r.leader == unknownLeader || st.notServing:
		return allocator.Leaderless
	}
	return allocator.Serving
}

// endSettling stops excusing the ranges whose trouble has lasted for settleTime.
func (s *Scheduler) endSettling() {
	n := 0
	for ; n < len(s.settling) && max(s.settling[n].at, s.startedAt.Add(settleTime)) <= s.now; n++ {
		x := s.settling[n]
		if r := s.ranges[x.id]; r != nil && r.service.troubled && r.service.settlesAt == x.at {
			r.service.overdue = true
			s.snap.SetService(x.id, r.currentService())
		}
	}
	s.settling = s.settling[n:]
	if len(s.settling) == 0 {
		s.settling = nil // release the array, which had an element for each range after the start
	}
}

// repairedCopies returns the number of copies that a decision builds in place of missing ones.
func (e *entry) repairedCopies() (n uint32) {
	switch e.decision.Goal {
	case allocator.GoalQuorum, allocator.GoalReplace, allocator.GoalFactor:
		for _, node := range e.decision.Adds {
			if !slices.Contains(e.decision.Witnesses, node) {
				n++
			}
		}
	}
	return n
}

// countRepair adds a finished decision to the progress of its keyspace.
func (s *Scheduler) countRepair(e *entry) {
	copies := e.repairedCopies()
	if copies == 0 {
		return
	}
	r := s.repairs[e.keyspace]
	if !r.includes(e.since) {
		r = repair{}
	}
	r.began, r.lastEnd = min(cmp.Or(r.began, e.since), e.since), s.now
	r.copies += copies
	r.bytes += uint64(copies) * uint64(e.decision.Bytes)
	s.repairs[e.keyspace] = r
}

// includes reports whether a copy that was started at this time continues the repair.
func (r repair) includes(began base.Instant) bool { return began.Sub(r.lastEnd) < repairPause }

// forgetFinishedRepairs keeps the copies of a finished repair from counting for the next failure. Until then they still
// count, because other schedulers may be working on the same repair.
func (s *Scheduler) forgetFinishedRepairs(totals []*kvpb.VerdictTotal) {
	for k, r := range s.repairs {
		lacksCopies := slices.ContainsFunc(totals, func(t *kvpb.VerdictTotal) bool {
			return t.KeyspaceId == uint64(k) && !t.Unknown && t.Working < t.Wanted
		})
		if !lacksCopies {
			r.wasComplete = true
			s.repairs[k] = r
		} else if r.wasComplete {
			delete(s.repairs, k)
		}
	}
}

func (s *Scheduler) repairProgress() (out []*kvpb.RepairProgress) {
	all, began := map[base.KeyspaceID]*kvpb.RepairProgress{}, map[base.KeyspaceID]base.Instant{}
	progressOf := func(k base.KeyspaceID, since base.Instant) *kvpb.RepairProgress {
		if all[k] == nil {
			all[k], began[k] = &kvpb.RepairProgress{KeyspaceId: uint64(k)}, since
		}
		began[k] = min(began[k], since)
		return all[k]
	}
	for _, e := range s.ledger {
		if copies := e.repairedCopies(); copies > 0 && e.abandoned == nil {
			p := progressOf(e.keyspace, e.since)
			p.CopiesInFlight += copies
			p.BytesInFlight += e.bytesSent
		}
	}
	for k, r := range s.repairs {
		if r.includes(cmp.Or(began[k], s.now)) {
			p := progressOf(k, r.began)
			p.CopiesDone, p.BytesDone = r.copies, r.bytes
		}
	}
	for _, k := range slices.Sorted(maps.Keys(all)) {
		all[k].ElapsedMicros = s.now.Sub(began[k]).Microseconds()
		out = append(out, all[k])
	}
	return out
}
