package desc

import (
	"errors"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

var errConverting = errors.New("the shard is being converted to an in-sync set")

// ConvertingAcks reports whether a shard is between majorities and an in-sync set. All its voters are Joining, so
// writes wait for all of them, but a majority still elects its leader. See docs/design/shards.md.
func ConvertingAcks(d *metapb.RangeDescriptor) bool {
	return hasMajorityAcks(d) && slices.ContainsFunc(d.Replicas, func(r *metapb.Replica) bool { return r.Sync != Out })
}

// hasMajorityAcks reports whether a majority of the copies of the range's shard has every acknowledged write.
// It reads the stored field instead of the Mode, because it validates changes of that field.
func hasMajorityAcks(d *metapb.RangeDescriptor) bool {
	return d.GetShard().GetAcks() == metapb.ShardAcks_SHARD_ACKS_MAJORITY
}

// AllVotersAre reports whether the configuration is not joint, and all its voters are copies in the given state.
func AllVotersAre(d *metapb.RangeDescriptor, state metapb.SyncState) bool {
	return !Joint(d) && !slices.ContainsFunc(d.Replicas, func(r *metapb.Replica) bool {
		return r.Role != learner && (r.Kind != Copy || r.Sync != state)
	})
}

// checkConversion returns an error if the step from d to next changes the rule for acknowledgements in a way that
// could lose writes.
func checkConversion(d, next *metapb.RangeDescriptor) error {
	switch {
	case ConvertingAcks(next) && !AllVotersAre(next, Joining):
		return errors.New("a conversion must include all voters")
	case d.Shard.Acks == next.Shard.Acks:
	case ConvertingAcks(d) && HasInSyncSet(next) && AllVotersAre(next, InSync):
	case HasInSyncSet(d) && hasMajorityAcks(next) && AllVotersAre(d, InSync):
	default:
		return fmt.Errorf("%s cannot change to %s, because a voter may lack writes",
			base.RangeID(d.RangeId), next.Shard.Acks)
	}
	return nil
}
