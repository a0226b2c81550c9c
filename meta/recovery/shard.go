package recovery

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// The data of a shard is replicated by the database, so the log of its range says little about which copy is best.

// survivor is a surviving replica of a shard.
type survivor struct {
	*clusterpb.Candidate
	replica *clusterpb.Replica
	lineage uint64 // of its data; chooseCopy sets it
}

// Forecast describes the recovery of a shard whose range has kept its quorum, like a step of a plan. It considers the
// nodes that have reported a copy. The step is only for display: the range's leader asks the copies again, and elects
// one of them itself.
func Forecast(st *clusterpb.ShardStatus) *clusterpb.Step {
	d := st.Descriptor_
	c := &candidate{newest: d}
	byNode := func(a, b *clusterpb.CopyStatus) int { return cmp.Compare(a.NodeId, b.NodeId) }
	for _, report := range slices.SortedFunc(slices.Values(st.Copies), byNode) {
		node := base.NodeID(report.NodeId)
		own := desc.ReplicaOn(d, node)
		if own == nil {
			continue
		}
		held := &clusterpb.Copy{Whole: report.Whole, Position: report.Position}
		c.addSurvivor(node, &clusterpb.Replica{Descriptor_: d, ReplicaId: own.ReplicaId, Copy: held})
	}
	c.chooseCopy()
	step := &clusterpb.Step{Descriptor_: d, Source: c.best}
	if c.best != nil {
		step.NodeId = uint64(c.node)
	}
	c.describeCopies(step)
	return step
}

// finishReplacement lets a shard switch to the data of a restore or an upgrade whose end no survivor has seen, if a
// survivor has all of that data. The lost nodes may have switched. A switch keeps the former data of a restore, whereas
// going back deletes the new data.
func (c *candidate) finishReplacement() {
	d, mark := c.newest, c.newest.Shard.GetReplacement()
	c.inDoubt = mark.GetState() == desc.Preparing || mark.GetState() == desc.Stopped
	if !desc.IsStopped(d) {
		return
	}
	lineage := &metapb.ShardLineage{Id: mark.Id}
	var source *metapb.Replica
	var history uint64
	for _, s := range c.copies {
		r := desc.Replica(d, base.ReplicaID(s.replica.ReplicaId))
		if completed := s.replica.Completed; r != nil && completed.GetId() == mark.Id {
			lineage.Prepared = append(lineage.Prepared, r.ReplicaId)
			source, history = r, max(history, completed.GetHistory())
		}
	}
	if source != nil {
		lineage.FirstEpoch = max(d.ShardLeader.GetEpoch(), leadership.Epoch(d, c.latest.LastTerm)) + 1
		c.newest = desc.Switch(d, lineage, source, history)
	}
}

// chooseCopy replaces c.best by the replica with the best copy of a shard, or by nil if only witnesses have survived.
//
// A copy that is in sync has every acknowledged write. But all survivors may have missed that it left the set. So it
// is preferred only until the positions show that another copy is ahead of it.
func (c *candidate) chooseCopy() {
	var copies []survivor
	for _, s := range c.copies {
		current := desc.Replica(c.newest, base.ReplicaID(s.replica.ReplicaId))
		s.Kind = cmp.Or(current, desc.Replica(s.replica.Descriptor_, base.ReplicaID(s.replica.ReplicaId))).GetKind()
		s.InSync = current.GetSync() == desc.InSync
		if s.Kind != desc.Witness && canProvide(s.replica.Descriptor_, c.newest) {
			copies = append(copies, s.afterSwitch(c.newest.Shard.GetLineage()))
		}
	}
	c.best = nil
	if len(copies) == 0 {
		return
	}
	// Positions from before a restore or an upgrade say nothing about the present data.
	latest := slices.MaxFunc(copies, func(a, b survivor) int {
		return cmp.Or(compareBools(a.mayBeWhole(), b.mayBeWhole()), cmp.Compare(a.lineage, b.lineage))
	})
	for _, s := range copies {
		if s.lineage < latest.lineage {
			s.Copy = &clusterpb.Copy{}
		}
	}
	best := slices.MaxFunc(copies, func(a, b survivor) int { // the lowest node wins a tie
		return cmp.Or(
			compareBools(a.mayBeWhole(), b.mayBeWhole()),
			compareBools(a.InSync, b.InSync),
			a.position().Compare(b.position()),
			compareBools(a.Kind == desc.Copy, b.Kind == desc.Copy),
			compareLogs(a.replica, b.replica))
	})
	for _, s := range copies {
		if best.Copy != nil && s.Copy.GetWhole() && s.position().Compare(best.position()) > 0 {
			best = s
		}
	}
	c.best, c.node = best.replica, base.NodeID(best.NodeId)
}

// describeCopies adds the candidates of a shard to its step, and the evidence of a loss. The survivors can never show
// that nothing is lost, because the lost nodes may have continued without them.
func (c *candidate) describeCopies(step *clusterpb.Step) {
	known := []*metapb.ShardPosition{c.newest.ShardLeader.GetPosition(), c.newest.Shard.GetFloor().GetPosition()}
	for _, s := range c.copies {
		step.Candidates = append(step.Candidates, s.Candidate)
		known = append(known, s.Copy.GetPosition(), s.Copy.GetHeard())
	}
	compare := func(a, b *metapb.ShardPosition) int {
		return leadership.PositionOf(a).Compare(leadership.PositionOf(b))
	}
	chosen, highest := step.Source.GetCopy(), slices.MaxFunc(known, compare)
	if chosen.GetWhole() && compare(highest, chosen.Position) > 0 {
		step.Reached = highest
	}
}

// afterSwitch returns the survivor with the lineage of its data. If it has missed the switch to l, but has prepared the
// new data, then that data counts, and not the copy that its node has reported.
func (s survivor) afterSwitch(l *metapb.ShardLineage) survivor {
	s.lineage = s.replica.Descriptor_.Shard.GetLineage().GetId()
	if s.lineage != l.GetId() && slices.Contains(l.GetPrepared(), s.replica.ReplicaId) {
		s.lineage, s.Copy = l.Id, &clusterpb.Copy{Whole: true}
		s.replica = proto.CloneOf(s.replica)
		s.replica.Copy = s.Copy
	}
	return s
}

func (s survivor) mayBeWhole() bool              { return s.Copy == nil || s.Copy.Whole }
func (s survivor) position() leadership.Position { return leadership.PositionOf(s.Copy.GetPosition()) }

// compareBools orders false before true.
func compareBools(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return 1
	}
	return -1
}

// lacksStorage reports whether a node is known to have no storage for the shard of a range.
func (p *planner) lacksStorage(node uint64, d *metapb.RangeDescriptor) bool {
	for _, s := range p.surveys {
		for _, n := range s.Nodes {
			if d.Shard != nil && n.NodeId == node {
				return !slices.ContainsFunc(n.Agents, func(a *metapb.StorageAgent) bool {
					return a.Group == d.Shard.Group
				})
			}
		}
	}
	return false
}
