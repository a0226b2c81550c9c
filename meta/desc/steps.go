package desc

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Each step takes a valid descriptor, which it does not modify, and returns the successor, or an error if the step is
// illegal now. A joint configuration allows only LeaveJoint, a frozen range only Unfreeze (merge.go).

var errJoint = errors.New("the configuration is joint: leave it first")

// AddLearner adds a learner on a node without a replica. Its replica ID is never reused.
func AddLearner(d *metapb.RangeDescriptor, node base.NodeID) (*metapb.RangeDescriptor, error) {
	return AddLearnerOfKind(d, node, Copy)
}

// AddLearnerOfKind is like AddLearner, but can also add an observer, or a learner that will vote as a witness.
func AddLearnerOfKind(
	d *metapb.RangeDescriptor, node base.NodeID, kind metapb.ReplicaKind,
) (*metapb.RangeDescriptor, error) {
	switch {
	case checkIdle(d) != nil:
		return nil, checkIdle(d)
	case node == 0:
		return nil, errors.New("invalid node 0")
	case ReplicaOn(d, node) != nil:
		return nil, fmt.Errorf("%s already has a replica", node)
	case len(d.GetReplicas()) >= base.MaxReplicas:
		return nil, fmt.Errorf("the range already has %d replicas, the maximum", len(d.Replicas))
	}
	next := successor(d)
	next.Replicas = append(next.Replicas, &metapb.Replica{
		ReplicaId: d.NextReplicaId,
		NodeId:    uint64(node),
		Role:      learner,
		Kind:      kind,
	})
	next.NextReplicaId++
	if err := validateKinds(next); err != nil {
		return nil, err
	}
	return next, nil
}

// Promote makes a learner a voter, without removing another voter.
func Promote(d *metapb.RangeDescriptor, id base.ReplicaID) (*metapb.RangeDescriptor, error) {
	if err := requirePromotable(d, id); err != nil {
		return nil, err
	}
	next := successor(d)
	Replica(next, id).Role = voter
	return next, nil
}

// BeginSwap enters the joint configuration that replaces the voter `out` by the learner `in`. Until LeaveJoint, every
// decision needs a majority of the old voters and a majority of the new ones.
func BeginSwap(d *metapb.RangeDescriptor, in, out base.ReplicaID) (*metapb.RangeDescriptor, error) {
	if err := requirePromotable(d, in); err != nil {
		return nil, err
	}
	if err := requireRole(d, out, voter); err != nil {
		return nil, err
	}
	next := successor(d)
	Replica(next, in).Role = incoming
	Replica(next, out).Role = outgoing
	return checkedRemoval(d, next)
}

// LeaveJoint ends a swap: the incoming replica becomes a voter, and the outgoing one is removed.
func LeaveJoint(d *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) {
	if !Joint(d) {
		return nil, errors.New("the configuration is not joint")
	}
	next := successor(d)
	kept := next.Replicas[:0]
	for _, r := range next.Replicas {
		switch r.Role {
		case outgoing:
			continue
		case incoming:
			r.Role = voter
		}
		kept = append(kept, r)
	}
	next.Replicas = kept
	return checkedRemoval(d, next)
}

// RemoveLearner removes a learner.
func RemoveLearner(d *metapb.RangeDescriptor, id base.ReplicaID) (*metapb.RangeDescriptor, error) {
	return remove(d, id, learner)
}

// RemoveVoter removes a voter without replacement, unless it is the last one.
func RemoveVoter(d *metapb.RangeDescriptor, id base.ReplicaID) (*metapb.RangeDescriptor, error) {
	if err := requireRole(d, id, voter); err != nil {
		return nil, err
	}
	voters := 0
	for _, r := range d.Replicas {
		if r.Role == voter {
			voters++
		}
	}
	if voters == 1 {
		return nil, fmt.Errorf("replica %d is the last voter", id)
	}
	return remove(d, id, voter)
}

// Split splits the range at key, the first key of the right part, which gets the given ID. The left part keeps the
// range's ID. Both have the same replicas, and a higher generation than the original range, so they replace it in the
// index.
func Split(d *metapb.RangeDescriptor, key []byte, id base.RangeID) (left, right *metapb.RangeDescriptor, err error) {
	switch {
	case checkIdle(d) != nil:
		return nil, nil, checkIdle(d)
	case id == 0 || uint64(id) == d.GetRangeId():
		return nil, nil, fmt.Errorf("invalid ID %s for the right-hand range of %s", id, base.RangeID(d.GetRangeId()))
	case bytes.Compare(key, d.GetStart()) <= 0 || !EndAfter(d.GetEnd(), key):
		return nil, nil, fmt.Errorf("key %q is outside [%s, %s)",
			key, formatBound(d.GetStart(), "-∞"), formatBound(d.GetEnd(), "+∞"))
	}
	left, right = successor(d), successor(d)
	left.End = bytes.Clone(key)
	right.Start, right.RangeId = bytes.Clone(key), uint64(id)
	return left, right, nil
}

func remove(d *metapb.RangeDescriptor, id base.ReplicaID, role metapb.ReplicaRole) (*metapb.RangeDescriptor, error) {
	if err := requireRole(d, id, role); err != nil {
		return nil, err
	}
	next := successor(d)
	kept := next.Replicas[:0]
	for _, r := range next.Replicas {
		if r.ReplicaId != uint64(id) {
			kept = append(kept, r)
		}
	}
	next.Replicas = kept
	return checkedRemoval(d, next)
}

func requirePromotable(d *metapb.RangeDescriptor, id base.ReplicaID) error {
	if Replica(d, id).GetKind() == Observer {
		return fmt.Errorf("replica %d is an observer, which cannot vote", id)
	}
	return requireRole(d, id, learner)
}

// requireRole returns an error unless replica id has the given role and d allows a new step.
func requireRole(d *metapb.RangeDescriptor, id base.ReplicaID, role metapb.ReplicaRole) error {
	if err := checkIdle(d); err != nil {
		return err
	}
	r := Replica(d, id)
	if r == nil {
		return fmt.Errorf("replica %d does not exist", id)
	}
	if r.Role != role {
		return fmt.Errorf("replica %d is a %s, not a %s", id, RoleName(r.Role), RoleName(role))
	}
	return nil
}

func successor(d *metapb.RangeDescriptor) *metapb.RangeDescriptor {
	next := Clone(d)
	next.Generation++
	return next
}
