package scheduler

import (
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
)

// This file translates the roles of replicas between descriptors, policies and the planner.

// PlannerRange returns the part of a range's state that its descriptor holds.
func PlannerRange(d *metapb.RangeDescriptor) allocator.Range {
	out := allocator.Range{
		ID:         base.RangeID(d.RangeId),
		Keyspace:   base.KeyspaceID(d.KeyspaceId),
		Generation: base.Generation(d.Generation),
		Converted:  d.Conversion == metapb.Conversion_CONVERSION_FINISHED,
	}
	if desc.Partitioned(d) {
		out.Partitioned, out.Permanent = true, d.Sticky || len(d.Start) == 0
	}
	out.Paused, out.Upstream = d.Shard.GetPaused(), d.Shard.GetUpstream() != ""
	switch desc.ModeOf(d) {
	case desc.ModeInSync:
		out.MinCopies = max(1, int(d.Shard.MinCopies))
	case desc.ModeAsync:
		out.Mode = allocator.ModeAsync
	case desc.ModeDataless:
		out.Mode = allocator.ModeDataless
	}
	for _, r := range d.Replicas {
		out.Replicas = append(out.Replicas, allocator.Replica{
			Node:       base.NodeID(r.NodeId),
			Role:       plannerRole(r.Role),
			Kind:       allocator.Kind(r.Kind),
			Sync:       plannerSync(d, r),
			NeverLeads: r.NeverLeads,
		})
	}
	return out
}

// ReportedRange returns the state of a range according to the reports of its replicas. report may be nil. A replica
// that has not answered is behind. If the leader reports no progress, all others count as caught up.
func ReportedRange(d *metapb.RangeDescriptor, report *clusterpb.RangeEntry) allocator.Range {
	out := PlannerRange(d)
	out.Leader, out.Load = base.NodeID(report.GetLeaderNode()), report.GetRate()
	var highestMatch uint64
	for _, p := range report.GetReplicas() {
		highestMatch = max(highestMatch, p.Match)
	}
	for _, r := range d.Replicas {
		p := &clusterpb.ReplicaEntry{}
		for _, candidate := range report.GetReplicas() {
			if candidate.Node == r.NodeId {
				p = candidate
			}
		}
		if !p.Reachable || p.Copying || highestMatch > p.Match+change.CaughtUpEntries {
			out.Behind = append(out.Behind, base.NodeID(r.NodeId))
		}
		if f := FaultOf(p.Conditions); f != (allocator.Fault{}) {
			if out.Faults == nil {
				out.Faults = map[base.NodeID]allocator.Fault{}
			}
			out.Faults[base.NodeID(r.NodeId)] = f
		}
	}
	return out
}

func plannerSync(d *metapb.RangeDescriptor, r *metapb.Replica) allocator.Sync {
	switch {
	case !desc.HasInSyncSet(d) || d.ShardLeader == nil || r.Kind != desc.Copy || r.Sync == desc.InSync:
		return allocator.SyncComplete
	case r.Sync == desc.Joining:
		return allocator.SyncJoining
	}
	return allocator.SyncOut
}

func goalOf(dec *allocator.Decision) change.Goal {
	return change.Goal{Voters: dec.Voters, Witnesses: dec.Witnesses, Observers: dec.Observers}
}

// setRoles adds the roles of a shard group's record to its placement. Observers need a storage agent, but witnesses do
// not.
func setRoles(p *allocator.Placement, r *metapb.PolicyRecord) {
	m := r.GetPlacement()
	p.NeverLead = constraints(m.GetNeverLead())
	p.Witnesses, p.MinCopies = int(m.GetWitnesses()), int(m.GetMinCopies())
	if p.Witnesses > 0 {
		p.WitnessConstraints = constraints(m.WitnessConstraints)
	}
	p.Observers = int(m.GetObservers())
	if p.Observers > 0 {
		p.ObserverConstraints = append(constraints(m.ObserverConstraints), requireAgent(r.ShardGroup))
	}
}

// observeKeyspaces gives keyspaces a replica at each site that a shard group requires for its observers, so that the
// cluster can be recovered from that site. This applies to Cairn's own keyspaces, and to the others unless an operator
// has constrained where their data may be, or wants their leaders at such a site.
func observeKeyspaces(p *allocator.Policy) {
	var sites []allocator.Constraint
	for _, id := range slices.Sorted(maps.Keys(p.Keyspaces)) {
		group := p.Keyspaces[id]
		for _, k := range group.ObserverConstraints {
			isSite := k.Key != "" && k.Kind != allocator.Preferred && !slices.Contains(group.Constraints, k)
			k.Replicas = 1
			if isSite && !slices.Contains(sites, k) && len(sites) < allocator.MaxObservers {
				sites = append(sites, k)
			}
		}
	}
	namesSite := func(k allocator.Constraint) bool {
		return slices.ContainsFunc(sites, func(site allocator.Constraint) bool {
			return k.Key == site.Key && k.Value == site.Value &&
				(k.Kind == allocator.Forbidden) == (site.Kind == allocator.Forbidden)
		})
	}
	observed := func(id base.KeyspaceID, pl allocator.Placement) allocator.Placement {
		isPlacedByOperator := len(pl.Constraints) > 0 || slices.ContainsFunc(pl.Leaders, namesSite)
		if len(sites) > 0 && !id.Managed() && (id <= base.KeyspaceSys || !isPlacedByOperator) {
			pl.Observers, pl.ObserverConstraints, pl.VotersObserve = len(sites), sites, true
		}
		return pl
	}
	p.Default = observed(base.KeyspaceDefault, p.Default)
	for id, pl := range p.Keyspaces {
		p.Keyspaces[id] = observed(id, pl)
	}
}

// isFilling reports whether a decision only waits for a replica that is already in place to receive its data.
func (e *entry) isFilling(d *metapb.RangeDescriptor) bool {
	return slices.ContainsFunc(e.filledInPlace, func(n base.NodeID) bool {
		r := desc.ReplicaOn(d, n)
		return r != nil && r.Kind != desc.Witness
	})
}

// yieldToVoterWork abandons decisions that concern an observer or only wait for data, if their range needs another
// change. Such a decision stays in flight so that it counts against the limits on concurrent moves, but it must not
// delay a repair or a hand-over. The data continues to arrive.
func (s *Scheduler) yieldToVoterWork() {
	for _, id := range slices.Sorted(maps.Keys(s.ledger)) {
		e := s.ledger[id]
		canWait := e.decision.Goal == allocator.GoalObserver && !e.decision.InPlace || e.isSetAside ||
			e.isFilling(s.ranges[id].desc)
		if e.abandoned == nil && canWait && allocator.HasVoterWork(s.snap, id) {
			s.abandon(e, "another change is more urgent", 0 /* backoff */)
		}
	}
}

// backoffAfterFailure returns how long a range is left alone after its decision turned out to be infeasible.
func (e *entry) backoffAfterFailure() time.Duration {
	if e.decision.Goal == allocator.GoalObserver {
		return 0 // the voters must remain free to change
	}
	return failureBackoff // the obstacle will last for a while
}
