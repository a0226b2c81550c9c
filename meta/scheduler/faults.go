package scheduler

import (
	"cmp"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
)

// FaultOf summarizes the conditions of a copy or a storage for the planner. Notices count only for their progress.
func FaultOf(conditions []*metapb.Condition) (f allocator.Fault) {
	for _, c := range conditions {
		f.Progressing = f.Progressing || c.GetProgressing()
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
