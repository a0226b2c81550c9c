package desc

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// RecoveryStep is how far Recover advances the generation and the next replica ID. The lost replicas may have used
// numbers that no surviving replica has seen, and the step is large enough to skip all of them.
const RecoveryStep = 1_000_000

// Recover replaces the configuration of a range that has permanently lost its quorum by a single voter on node. It
// abandons any replica change or merge in progress. end is the new end key, which shortens the range if a newer range
// covers the remaining keys.
//
// Unlike other steps, recovery is not a log entry, and the new quorum does not intersect the previous quorum. The
// caller must know that the other replicas are lost. The new descriptor fences them: it does not list them, and its
// NextReplicaId is above their IDs, so any node that has the descriptor treats them as removed.
func Recover(d *metapb.RangeDescriptor, node base.NodeID, end []byte) (*metapb.RangeDescriptor, error) {
	switch {
	case node == 0:
		return nil, fmt.Errorf("%s: no node to recover on", base.RangeID(d.GetRangeId()))
	case bytes.Compare(end, d.GetStart()) <= 0 && len(end) > 0, len(d.GetEnd()) > 0 && EndAfter(end, d.GetEnd()):
		return nil, fmt.Errorf("%s: end %q is outside [%s, %s)",
			base.RangeID(d.GetRangeId()), end, formatBound(d.GetStart(), "-∞"), formatBound(d.GetEnd(), "+∞"))
	}
	next := Clone(d)
	next.End = bytes.Clone(end)
	next.Generation += RecoveryStep
	next.Recovery++
	next.Frozen, next.Absorbing = nil, 0
	id := firstIDAfterRecovery(d)
	next.Replicas = []*metapb.Replica{{ReplicaId: id, NodeId: uint64(node), Role: voter}}
	next.NextReplicaId = id + 1
	if HasInSyncSet(next) && next.ShardLeader != nil {
		next.Replicas[0].Sync = InSync
	}
	if next.Shard != nil {
		next.Shard.PromotedAt, next.Shard.MinCopies = nil, 0 // the surviving copy must lead, alone and with what it has
		next.Shard.Unsettled, next.Shard.Forked, next.Shard.Floor = false, false, nil
	}
	if ModeOf(next) == ModeSelfElecting {
		continueAlone(next, next.Replicas[0])
	}
	if mark := next.Shard.GetReplacement(); mark != nil && mark.State != Switched {
		mark.State = Discarded
	}
	if l := next.Shard.GetLineage(); slices.Contains(l.GetPrepared(), ReplicaOn(d, node).GetReplicaId()) {
		l.Prepared = []uint64{id} // the storage may not have switched yet
	}
	return next, nil
}

// Fork counts a recovery of a shard whose range has kept its quorum, and whose operator has accepted a loss. The next
// leader may lack acknowledged writes. A storage sees that in the epoch, and the node of a removed replica in its
// tombstone (RecoveriesBefore), so both keep the data that the recovery supersedes.
func Fork(d *metapb.RangeDescriptor) *metapb.RangeDescriptor {
	next := successor(d)
	next.Recovery++
	next.NextReplicaId = firstIDAfterRecovery(d)
	next.Shard.Forked = true
	return next
}

// IsRediscovering reports whether a shard was created from the copies of a lost cluster, and has had no leader since.
func IsRediscovering(d *metapb.RangeDescriptor) bool {
	return d.GetShard().GetRediscovery() != nil && d.ShardLeader == nil
}

// RecoveriesBefore returns how often the range of a shard had been recovered when it assigned a replica ID.
func RecoveriesBefore(id base.ReplicaID) uint64 { return uint64(id) / RecoveryStep }

// HasQuorum reports whether the replicas on live nodes can elect a leader. That takes a majority of the voters, in both
// halves of a joint configuration.
func HasQuorum(d *metapb.RangeDescriptor, alive func(base.NodeID) bool) bool {
	var votes, all [2]int
	for _, r := range d.GetReplicas() {
		inNew, inOld := Votes(r.Role)
		for half, in := range []bool{inNew, inOld} {
			if !in {
				continue
			}
			all[half]++
			if alive(base.NodeID(r.NodeId)) {
				votes[half]++
			}
		}
	}
	return 2*votes[0] > all[0] && 2*votes[1] > all[1]
}

// firstIDAfterRecovery returns a replica ID from which RecoveriesBefore can tell the new count of recoveries. A merge
// may have raised that count without raising the IDs.
func firstIDAfterRecovery(d *metapb.RangeDescriptor) uint64 {
	return max(d.GetNextReplicaId(), d.GetRecovery()*RecoveryStep) + RecoveryStep
}
