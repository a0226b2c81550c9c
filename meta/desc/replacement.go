package desc

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// The states of the replacement of a shard's data.
const (
	Preparing = metapb.ReplacementState_REPLACEMENT_STATE_PREPARING
	Stopped   = metapb.ReplacementState_REPLACEMENT_STATE_STOPPED
	Switched  = metapb.ReplacementState_REPLACEMENT_STATE_SWITCHED
	Discarded = metapb.ReplacementState_REPLACEMENT_STATE_DISCARDED
)

// ShardStopped is the reason why a stopped shard has no leader.
const ShardStopped = "the shard is stopped for a restore or an upgrade (see cairn op ls)"

// IsStopped reports whether a shard must not have a leader, because its data is about to be replaced.
func IsStopped(d *metapb.RangeDescriptor) bool {
	return d.GetShard().GetReplacement().GetState() == Stopped
}

// BeginsLineage reports whether a shard has had no leader since its data was replaced.
func BeginsLineage(d *metapb.RangeDescriptor) bool {
	return d.GetShardLeader().GetEpoch() < d.GetShard().GetLineage().GetFirstEpoch()
}

// Advances reports whether a mark may follow the present mark of a shard. A late command of a former driver fails this
// test. A later replacement implies that an unfinished one is discarded.
func Advances(d *metapb.RangeDescriptor, next *metapb.ReplacementMark) bool {
	switch last := d.GetShard().GetReplacement(); {
	case next.GetId() != last.GetId():
		return next.GetId() > last.GetId() && (next.State == Preparing || next.State == Discarded)
	case last.GetState() == Preparing:
		return next.State == Stopped || next.State == Discarded
	case last.GetState() == Stopped:
		return next.State == Switched || next.State == Discarded
	}
	return false
}

// WithMark returns the descriptor with a new mark. Stopping a shard closes its epoch, at an unknown position.
func WithMark(d *metapb.RangeDescriptor, mark *metapb.ReplacementMark) *metapb.RangeDescriptor {
	next := successor(d)
	next.Shard.Replacement = mark
	if mark.State == Stopped && next.ShardLeader != nil {
		next.ShardLeader.Closed, next.ShardLeader.Position = true, nil
	}
	return next
}

// Switch returns the descriptor of a stopped shard that begins a lineage. It closes the epoch before l.FirstEpoch in
// the name of source, so that no epoch has data of two lineages.
func Switch(
	d *metapb.RangeDescriptor, l *metapb.ShardLineage, source *metapb.Replica, history uint64,
) *metapb.RangeDescriptor {
	next := WithMark(d, &metapb.ReplacementMark{Id: l.Id, State: Switched})
	next.Shard.Lineage, next.Shard.PromotedAt, next.Shard.AcceptLoss = l, nil, false
	next.Shard.Forked, next.Shard.Floor = false, nil
	next.ShardLeader = &metapb.ShardLeader{
		Epoch:     l.FirstEpoch - 1,
		ReplicaId: source.ReplicaId,
		NodeId:    source.NodeId,
		Closed:    true,
		History:   max(history, d.ShardLeader.GetHistory()),
	}
	if isShardLeader(d, source) {
		next.ShardLeader.Endpoint = d.ShardLeader.Endpoint
	}
	for _, r := range next.Replicas {
		r.Sync = Out
		if HasInSyncSet(d) && IsVotingCopy(d, r.ReplicaId) && slices.Contains(l.Prepared, r.ReplicaId) {
			r.Sync = InSync
		}
	}
	return next
}

// IsVotingCopy reports whether a replica exists, votes, and is meant to have data.
func IsVotingCopy(d *metapb.RangeDescriptor, replica uint64) bool {
	r := Replica(d, base.ReplicaID(replica))
	return r != nil && r.Kind == Copy && r.Role != learner
}
