package desc

import (
	"errors"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// The kinds of replicas.
const (
	Copy     = metapb.ReplicaKind_REPLICA_KIND_UNSPECIFIED
	Witness  = metapb.ReplicaKind_REPLICA_KIND_WITNESS
	Observer = metapb.ReplicaKind_REPLICA_KIND_OBSERVER
)

// The states of a copy in a shard that has an in-sync set.
const (
	Out     = metapb.SyncState_SYNC_STATE_UNSPECIFIED
	Joining = metapb.SyncState_SYNC_STATE_JOINING
	InSync  = metapb.SyncState_SYNC_STATE_IN_SYNC
)

// HasInSyncSet reports whether a write to the range's shard needs all copies that are not Out, instead of a majority.
func HasInSyncSet(d *metapb.RangeDescriptor) bool { return ModeOf(d) == ModeInSync }

// Acknowledges reports whether the acknowledgements of a replica's copy count for a write to the shard.
func Acknowledges(d *metapb.RangeDescriptor, r *metapb.Replica) bool {
	if HasInSyncSet(d) {
		return r.Sync != Out
	}
	return r.Role != learner
}

// CanLead reports whether a replica is a voter whose kind and state let it lead. In a shard with an in-sync set, that
// takes a copy that is in sync, except before the first leader.
func CanLead(d *metapb.RangeDescriptor, r *metapb.Replica) bool {
	return r.Role != learner && r.Kind == Copy && (!HasInSyncSet(d) || d.ShardLeader == nil || r.Sync == InSync)
}

// SpareCopies returns how many more copies acknowledge writes than min_copies demands. It is negative if there are too
// few. If min_copies is above one, an outgoing voter does not count. Otherwise that voter could become indispensable,
// and the range could neither leave its joint configuration nor add a replacement.
func SpareCopies(d *metapb.RangeDescriptor) int {
	copies, minCopies := 0, max(1, int(d.GetShard().GetMinCopies()))
	for _, r := range d.Replicas {
		if Acknowledges(d, r) && (r.Role != outgoing || minCopies == 1) {
			copies++
		}
	}
	return copies - minCopies
}

// MakeCopy turns a witness or an observer into an ordinary copy, which keeps its Raft role and starts Out. There is no
// reverse step: the deletion of the data could arrive late, when the replica is a copy again and in sync.
func MakeCopy(d *metapb.RangeDescriptor, id base.ReplicaID) (*metapb.RangeDescriptor, error) {
	if err := checkIdle(d); err != nil {
		return nil, err
	}
	if Replica(d, id).GetKind() == Copy {
		return nil, fmt.Errorf("replica %d is neither a witness nor an observer", id)
	}
	next := successor(d)
	Replica(next, id).Kind = Copy
	return next, nil
}

// ChangeCopies replaces the settings of a shard, and the states of the given replicas. Only their fields Sync and
// NeverLeads may differ from d. The Raft configuration stays the same, so the step is also legal while that is joint.
func ChangeCopies(
	d *metapb.RangeDescriptor, settings *metapb.ShardSettings, changed ...*metapb.Replica,
) (*metapb.RangeDescriptor, error) {
	next := WithShardSettings(d, settings)
	for _, to := range changed {
		r := Replica(next, base.ReplicaID(to.GetReplicaId()))
		switch {
		case r == nil:
			return nil, fmt.Errorf("replica %d does not exist", to.GetReplicaId())
		case r.NodeId != to.NodeId || r.Role != to.Role || r.Kind != to.Kind:
			return nil, fmt.Errorf("replica %d cannot change its node, role or kind in this step", r.ReplicaId)
		case Replica(d, base.ReplicaID(r.ReplicaId)).Sync == Out && to.Sync == InSync && !isShardLeader(d, r):
			return nil, fmt.Errorf("replica %d must be joining before it is in sync", r.ReplicaId)
		}
		r.Sync, r.NeverLeads = to.Sync, to.NeverLeads
	}
	if err := checkConversion(d, next); err != nil {
		return nil, err
	}
	if d.Shard.Acks != settings.Acks {
		next.Shard.Converted = HasInSyncSet(next)
	}
	return checkedSet(d, next)
}

// OpenEpoch is WithShardLeader for a shard with an in-sync set. The replicas in out leave the set. If the leader was
// not in sync, its data replaces that of the shard, so it becomes the whole set. The caller decides whether it may.
func OpenEpoch(d *metapb.RangeDescriptor, l *metapb.ShardLeader, out []uint64) (*metapb.RangeDescriptor, error) {
	leader := Replica(d, base.ReplicaID(l.ReplicaId))
	if leader == nil || leader.Kind != Copy || leader.Role == learner {
		return nil, fmt.Errorf("replica %d is not a voter with data", l.ReplicaId)
	}
	next := WithShardLeader(d, l)
	for _, r := range next.Replicas {
		if leader.Sync != InSync || slices.Contains(out, r.ReplicaId) {
			r.Sync = Out
		}
	}
	if leader.Sync != InSync {
		Replica(next, base.ReplicaID(l.ReplicaId)).Sync = InSync
		return next, nil
	}
	return checkedSet(d, next)
}

// checkedSet returns next, unless it is an illegal change of the in-sync set of d.
func checkedSet(d, next *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) {
	if HasInSyncSet(next) && Replica(next, base.ReplicaID(next.ShardLeader.GetReplicaId())).GetSync() != InSync {
		return nil, errors.New("the leader must be in sync")
	}
	if err := errors.Join(validateKinds(next), checkMinCopies(d, next)); err != nil {
		return nil, err
	}
	return next, nil
}

// checkedRemoval returns next, in which a replica of d is outgoing or gone, unless the shard needs that replica's copy.
func checkedRemoval(d, next *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) {
	staysAndCanLead := func(r *metapb.Replica) bool { return r.Role != outgoing && CanLead(next, r) }
	if HasInSyncSet(d) && !slices.ContainsFunc(next.Replicas, staysAndCanLead) {
		return nil, errors.New("no remaining voter is in sync")
	}
	if err := checkMinCopies(d, next); err != nil {
		return nil, err
	}
	return next, nil
}

func checkMinCopies(d, next *metapb.RangeDescriptor) error {
	if HasInSyncSet(next) && SpareCopies(next) < min(0, SpareCopies(d)) {
		return fmt.Errorf("writes would reach fewer copies than min_copies=%d", max(1, next.Shard.MinCopies))
	}
	return nil
}

func isShardLeader(d *metapb.RangeDescriptor, r *metapb.Replica) bool {
	return r.ReplicaId == d.ShardLeader.GetReplicaId()
}

// validateKinds checks that the kind of each replica fits its role, its state and the range.
func validateKinds(d *metapb.RangeDescriptor) error {
	var errs []error
	for _, r := range d.Replicas {
		var problem string
		switch kind, sync := r.GetKind(), r.GetSync(); {
		case kind < Copy || kind > Observer || sync < Out || sync > InSync:
			problem = "has an unknown kind or state"
		case kind == Observer && r.Role != learner:
			problem = "is an observer, which cannot vote"
		case kind == Witness && !HasInSyncSet(d):
			problem = "is a witness, which needs a shard with an in-sync set"
		case sync == Joining && r.Role == voter && hasMajorityAcks(d): // see ConvertingAcks
			continue
		case sync != Out && (kind != Copy || !HasInSyncSet(d)):
			problem = "cannot be in an in-sync set"
		default:
			continue
		}
		errs = append(errs, fmt.Errorf("replica %d %s", r.ReplicaId, problem))
	}
	return errors.Join(errs...)
}

// traits returns the words by which Format distinguishes a replica from an ordinary voter.
func traits(d *metapb.RangeDescriptor, r *metapb.Replica) (words []string) {
	if r.GetRole() != voter && r.GetKind() != Observer {
		words = append(words, RoleName(r.GetRole()))
	}
	switch {
	case r.GetKind() == Witness:
		words = append(words, "witness")
	case r.GetKind() == Observer:
		words = append(words, "observer")
	case r.GetSync() == InSync:
		words = append(words, "in-sync")
	case r.GetSync() == Joining:
		words = append(words, "joining")
	case HasInSyncSet(d):
		words = append(words, "out")
	}
	if r.GetMemberId() != 0 {
		words = append(words, fmt.Sprint("member=", r.MemberId))
	}
	if r.GetNeverLeads() {
		words = append(words, "never-leads")
	}
	return words
}
