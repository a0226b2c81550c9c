package scheduler

import (
	"cmp"
	"maps"
	"slices"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// FaultOf summarizes the conditions of a copy or a storage for the planner. Notices count only for their progress.
func FaultOf(conditions []*metapb.Condition) (f allocator.Fault) {
	for _, c := range conditions {
		f.Progressing, f.Corrupt = f.Progressing || c.GetProgressing(), f.Corrupt || c.GetCorrupt()
		if effect := allocator.Effect(min(uint32(c.GetEffect()), uint32(allocator.Down))); effect > f.Effect {
			f.Effect, f.Reason = effect, cmp.Or(c.Text, c.Kind, effect.String())
		}
	}
	return f
}

// StorageFaults returns the faults of a node's storages by group, or nil if there are none.
func StorageFaults(load *metapb.NodeLoad) (faults map[string]allocator.Fault) {
	for _, storage := range load.GetStorages() {
		f := FaultOf(storage.GetConditions())
		if f == (allocator.Fault{}) {
			continue
		}
		if faults == nil {
			faults = map[string]allocator.Fault{}
		}
		faults[storage.Group] = f
	}
	return faults
}

// updateFaults applies the conditions in a node's report. The faults of a node that stops answering remain as they are.
func (s *Scheduler) updateFaults(n *node, m *kvpb.ReportResponse) {
	if len(n.faults)+len(m.Copies) == 0 {
		return
	}
	changes := map[base.RangeID]allocator.Fault{}
	if m.All {
		for id := range n.faults {
			changes[id] = allocator.Fault{}
		}
	}
	for _, id := range m.Ended {
		changes[base.RangeID(id)] = allocator.Fault{}
	}
	for _, r := range m.Ranges {
		changes[base.RangeID(r.GetDescriptor_().GetRangeId())] = allocator.Fault{}
	}
	for _, c := range m.Copies {
		changes[base.RangeID(c.GetRangeId())] = FaultOf(c.GetConditions())
	}
	if n.faults == nil {
		n.faults = map[base.RangeID]allocator.Fault{}
	}
	for _, id := range slices.Sorted(maps.Keys(changes)) {
		switch f := changes[id]; f {
		case n.faults[id]:
			continue
		case allocator.Fault{}:
			delete(n.faults, id)
		default:
			n.faults[id] = f
		}
		s.updatePlanner(id)
	}
}

// copyFaults returns the faults of a range's copies by node, or nil if there are none. It combines what each node has
// reported about its copy with what the leader has observed.
func (s *Scheduler) copyFaults(r *rangeInfo) (faults map[base.NodeID]allocator.Fault) {
	for _, replica := range r.desc.Replicas {
		id := base.NodeID(replica.NodeId)
		var f allocator.Fault
		if n := s.nodes[id]; n != nil {
			f = n.faults[r.id()]
		}
		if f.Effect < allocator.Unfit && r.leader != unknownLeader && slices.Contains(r.stuck, id) {
			f.Effect, f.Reason = allocator.Unfit, "it lags behind its leader, and does not catch up"
		}
		if f == (allocator.Fault{}) {
			continue
		}
		if faults == nil {
			faults = map[base.NodeID]allocator.Fault{}
		}
		faults[id] = f
	}
	return faults
}

// cannotTakeOver reports whether a hand-over of a range to a node would be refused now.
func (s *Scheduler) cannotTakeOver(r *rangeInfo, to base.NodeID) bool {
	var ofStorage allocator.Fault
	if n := s.nodes[to]; n != nil {
		ofStorage = n.view.Faults[r.desc.Shard.GetGroup()]
	}
	return slices.Contains(r.declined, to) || max(ofStorage.Effect, s.copyFaults(r)[to].Effect) >= allocator.Degraded
}
