package recovery

import (
	"bytes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// A survivor may have a merge in its log that it has not applied, or whose effect it has lost in a power failure. The
// plan still continues both ranges. But the writes that follow the merge are in the log of the left range, also those
// to the keys of the right one. So both must continue on the node that has this log.

// subsumer returns the key-value range whose best log has an unapplied merge with right, or nil. It also returns nil if
// a survivor knows that the merge was given up, because the log of right may then have later writes.
func subsumer(right *candidate, ranges map[uint64]*candidate) *candidate {
	if right.hasQuorum || right.unfreezes || right.newest.Shard != nil {
		return nil
	}
	left := ranges[right.newest.GetFrozen().GetIntoRangeId()]
	if left == nil || left.hasQuorum || left.best.GetSubsumes() != right.newest.RangeId {
		return nil
	}
	return left
}

// followMerge chooses the replica of right that is beside the best replica of its subsumer. That loses nothing, because
// all frozen replicas have the same keys.
func (p *planner) followMerge(right *candidate) {
	left := subsumer(right, p.ranges)
	if left == nil {
		return
	}
	for _, r := range p.outdatedAt(right.newest.KeyspaceId, right.newest.Start) {
		if r.node == left.node && desc.Equal(r.Descriptor_, right.newest) {
			right.best, right.node = r.Replica, r.node
		}
	}
}

// markMerges sets MergedInto in the steps of one keyspace, which are in the order of their keys.
func markMerges(steps []*clusterpb.Step, ranges map[uint64]*candidate) {
	for i := 1; i < len(steps); i++ {
		before, step := steps[i-1], steps[i]
		right := ranges[step.Descriptor_.RangeId]
		if right == nil || step.Source != right.best || !desc.IsFrozen(step.Source.GetDescriptor_()) {
			continue
		}
		left := subsumer(right, ranges)
		if left == nil || before.Descriptor_.RangeId != left.newest.RangeId || base.NodeID(step.NodeId) != left.node {
			continue
		}
		if before.Source == left.best && bytes.Equal(before.Descriptor_.End, step.Descriptor_.Start) {
			step.MergedInto = left.newest.RangeId
		}
	}
}
