package desc

import (
	"errors"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Check returns the Raft configuration change that corresponds to the step between two descriptors. Its Context field
// is empty. It returns an error unless `to` is exactly one legal step after `from`.
//
// Check infers the step from the changed replicas, applies it to `from`, and compares the result with `to`. So any
// other difference (span, IDs, generation, order) is an error too.
func Check(from, to *metapb.RangeDescriptor) (*raftpb.ConfChangeV2, error) {
	next, change, err := inferStep(from, to)
	if err != nil {
		return nil, fmt.Errorf("%s: no legal step: %w", base.RangeID(from.GetRangeId()), err)
	}
	if !Equal(next, to) {
		return nil, fmt.Errorf("%s: no legal step: from %q to %q",
			base.RangeID(from.GetRangeId()), Format(from), Format(to))
	}
	return change, nil
}

// diff lists the replicas that differ between two descriptors.
type diff struct {
	added, removed []*metapb.Replica
	// promoted lists the learners that became voters, and demoted the voters that became outgoing. The entries have
	// their previous roles.
	promoted, demoted []*metapb.Replica
	converted         *metapb.Replica // a replica whose kind has changed
}

func inferStep(from, to *metapb.RangeDescriptor) (*metapb.RangeDescriptor, *raftpb.ConfChangeV2, error) {
	if Joint(from) {
		next, err := LeaveJoint(from)
		return next, &raftpb.ConfChangeV2{}, err
	}
	d := compare(from, to)
	if r := d.converted; r != nil { // Raft adds the replica in the role that it already has, which changes nothing
		next, err := MakeCopy(from, base.ReplicaID(r.ReplicaId))
		if r.Role == learner {
			return next, simpleConfChange(raftpb.ConfChangeAddLearnerNode, r.ReplicaId), err
		}
		return next, simpleConfChange(raftpb.ConfChangeAddNode, r.ReplicaId), err
	}
	switch [4]int{len(d.added), len(d.removed), len(d.promoted), len(d.demoted)} {
	case [4]int{1, 0, 0, 0}:
		next, err := AddLearnerOfKind(from, base.NodeID(d.added[0].NodeId), d.added[0].Kind)
		return next, simpleConfChange(raftpb.ConfChangeAddLearnerNode, d.added[0].ReplicaId), err
	case [4]int{0, 1, 0, 0}:
		id := d.removed[0].ReplicaId
		step := RemoveVoter
		if d.removed[0].Role == learner {
			step = RemoveLearner
		}
		next, err := step(from, base.ReplicaID(id))
		return next, simpleConfChange(raftpb.ConfChangeRemoveNode, id), err
	case [4]int{0, 0, 1, 0}:
		id := d.promoted[0].ReplicaId
		next, err := Promote(from, base.ReplicaID(id))
		return next, simpleConfChange(raftpb.ConfChangeAddNode, id), err
	case [4]int{0, 0, 1, 1}:
		in, out := d.promoted[0].ReplicaId, d.demoted[0].ReplicaId
		next, err := BeginSwap(from, base.ReplicaID(in), base.ReplicaID(out))
		return next, &raftpb.ConfChangeV2{
			// Raft must not leave the joint configuration automatically, because leadership may have to move first.
			Transition: raftpb.ConfChangeTransitionJointExplicit.Enum(),
			Changes: []*raftpb.ConfChangeSingle{
				singleChange(raftpb.ConfChangeAddNode, in), singleChange(raftpb.ConfChangeRemoveNode, out),
			},
		}, err
	}
	return nil, nil, errors.New("the replicas do not differ by exactly one step")
}

func compare(from, to *metapb.RangeDescriptor) diff {
	var d diff
	for _, r := range from.GetReplicas() {
		after := Replica(to, base.ReplicaID(r.ReplicaId))
		switch {
		case after == nil:
			d.removed = append(d.removed, r)
		case after.Role != r.Role && r.Role == learner:
			d.promoted = append(d.promoted, r)
		case after.Role != r.Role:
			d.demoted = append(d.demoted, r)
		case after.Kind != r.Kind:
			d.converted = r
		}
	}
	for _, r := range to.GetReplicas() {
		if Replica(from, base.ReplicaID(r.ReplicaId)) == nil {
			d.added = append(d.added, r)
		}
	}
	return d
}

func simpleConfChange(t raftpb.ConfChangeType, id uint64) *raftpb.ConfChangeV2 {
	return &raftpb.ConfChangeV2{Changes: []*raftpb.ConfChangeSingle{singleChange(t, id)}}
}

func singleChange(t raftpb.ConfChangeType, id uint64) *raftpb.ConfChangeSingle {
	return &raftpb.ConfChangeSingle{Type: t.Enum(), NodeId: &id}
}
