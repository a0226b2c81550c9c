package desc

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// The shards of a partitioned group split and merge together with their ranges (docs/design/splits.md). Such a cut
// ends its source shards, and creates shards with new IDs. A new shard looks as if its leader had just stopped for a
// hand-over: its leader record is closed at the position where its log starts.

// ShardUnsettled is the reason why a new shard does not move, split or merge yet.
const ShardUnsettled = "the shard has not settled after its split or merge"

// hashBytes is the length of the bounds of a shard that owns hashes.
const hashBytes = 8

// MaxSplitKeyBytes limits the bounds of a shard. Each descriptor repeats them, and every client holds them.
const MaxSplitKeyBytes = 1024

// CheckReshard returns the reason why a shard cannot split or merge now, or nil.
func CheckReshard(d *metapb.RangeDescriptor) error {
	isMoving := func(r *metapb.Replica) bool { return r.Role != voter && r.Kind != Observer }
	switch {
	case !Partitioned(d):
		return errors.New("its group has a fixed number of shards, because it was created without --partition")
	case d.Shard.Paused:
		return errors.New(ShardPaused)
	case d.Shard.Unsettled || d.Absorbing != 0:
		return errors.New(ShardUnsettled)
	case IsFrozen(d):
		return errors.New("the shard is being merged into its left neighbor")
	case slices.ContainsFunc(d.Replicas, isMoving):
		return errors.New("a copy of the shard is moving to another node")
	case d.ShardLeader == nil || d.ShardLeader.Closed:
		return errors.New("the shard has no leader")
	}
	return checkIdle(d)
}

// CheckSplitKey returns an error unless key can become the first key of the right half of a shard.
func CheckSplitKey(d *metapb.RangeDescriptor, key []byte) error {
	switch {
	case len(key) > MaxSplitKeyBytes:
		return fmt.Errorf("the split key has %d bytes, but the limit is %d", len(key), MaxSplitKeyBytes)
	case d.Shard.GetPartition() == metapb.ShardPartition_SHARD_PARTITION_HASH && len(key) != hashBytes:
		return fmt.Errorf("split key %q is not a hash of %d bytes", key, hashBytes)
	case bytes.Equal(key, d.Start):
		return fmt.Errorf("the shard already starts at %s", FormatPoint(d, key, "-∞"))
	case !Contains(d, base.KeyspaceID(d.KeyspaceId), key):
		return fmt.Errorf("split key %s is outside [%s, %s): cairn shard ls shows which shard owns it",
			FormatPoint(d, key, `""`), FormatPoint(d, d.Start, "-∞"), FormatPoint(d, d.End, "+∞"))
	}
	return nil
}

// SplitShard is Split for a shard whose leader has stopped. Both new shards inherit its settings and its replicas, with
// their kinds and their states in the in-sync set.
func SplitShard(
	d *metapb.RangeDescriptor, key []byte, id base.RangeID, stop *kvpb.ShardStop,
) (left, right *metapb.RangeDescriptor, err error) {
	if err := cmp.Or(checkStop(d, stop, 2 /* newShards */), CheckSplitKey(d, key)); err != nil {
		return nil, nil, err
	}
	source := stopped(d, stop)
	if left, right, err = Split(source, key, id); err != nil {
		return nil, nil, err
	}
	beginShards(stop, []*metapb.ShardPart{partOf(source)}, left, right)
	return left, right, nil
}

// FreezeShard is Freeze for a shard whose leader has stopped. The epoch stays closed if the merge is abandoned.
func FreezeShard(left, right *metapb.RangeDescriptor, stop *kvpb.ShardStop) (*metapb.RangeDescriptor, error) {
	if err := checkStop(right, stop, 0 /* newShards */); err != nil {
		return nil, err
	}
	next, err := Freeze(left, right)
	if err != nil {
		return nil, err
	}
	return stopped(next, stop), nil
}

// MergeShards is Merge for a shard whose leader has stopped. Neither the epoch nor the offset of the new log is below
// that of a source, so a database may use either number as the version of a key.
func MergeShards(left, right *metapb.RangeDescriptor, stop *kvpb.ShardStop) (*metapb.RangeDescriptor, error) {
	if err := checkStop(left, stop, 1 /* newShards */); err != nil {
		return nil, err
	}
	other := right.GetShardLeader()
	if !other.GetClosed() || !maySucceed(stop.NewShards[0], right) {
		return nil, fmt.Errorf("%s has not stopped, or is newer than shard %d", ShardName(right), stop.NewShards[0])
	}
	source := stopped(left, stop)
	whole, err := Merge(source, right)
	if err != nil {
		return nil, err
	}
	l := whole.ShardLeader
	l.Epoch, l.History = max(l.Epoch, other.Epoch), max(l.History, other.History)
	l.Position = &metapb.ShardPosition{
		Epoch:  max(l.Position.Epoch, other.Position.GetEpoch()),
		Offset: max(l.Position.Offset, other.Position.GetOffset()),
	}
	beginShards(stop, []*metapb.ShardPart{partOf(source), partOf(right)}, whole)
	return whole, nil
}

// checkShardsMergeable adds the conditions for shards to Mergeable.
func checkShardsMergeable(left, right *metapb.RangeDescriptor) error {
	for _, d := range []*metapb.RangeDescriptor{left, right} {
		if err := CheckReshard(d); err != nil {
			return fmt.Errorf("%s: %w", ShardName(d), err)
		}
		for _, r := range d.Replicas {
			if HasInSyncSet(d) && r.Kind == Copy && r.Sync != InSync {
				return fmt.Errorf("%s: the copy on %s is not in sync", ShardName(d), base.NodeID(r.NodeId))
			}
		}
	}
	return CheckSameAcks(left, right)
}

// CheckSameAcks returns an error if two shards differ in their rule for acknowledgements, which prevents their merge.
func CheckSameAcks(left, right *metapb.RangeDescriptor) error {
	if left.Shard.Acks != right.Shard.Acks {
		return errors.New("only one of the shards has been converted to an in-sync set")
	}
	return nil
}

// FirstInventedShard is the lowest ID that a recovery invents for a shard. The counter of a group never gets that far.
const FirstInventedShard = 1_000_000_000

// maySucceed reports whether an ID from the counter is newer than the shard d.
func maySucceed(id uint32, d *metapb.RangeDescriptor) bool {
	return id > ShardNumber(d) || ShardNumber(d) >= FirstInventedShard
}

// checkStop returns an error unless stop can end the shard.
func checkStop(d *metapb.RangeDescriptor, stop *kvpb.ShardStop, newShards int) error {
	if err := CheckReshard(d); err != nil {
		return err
	}
	switch ids := stop.GetNewShards(); {
	case stop.GetPosition() == nil || stop.Epoch != d.ShardLeader.Epoch:
		return fmt.Errorf("the leader of epoch %d has not stopped", d.ShardLeader.Epoch)
	case newShards == 0:
	case len(ids) != newShards || !maySucceed(ids[0], d) || newShards == 2 && ids[1] <= ids[0]:
		return fmt.Errorf("invalid IDs %v for the successors of shard %d", ids, d.Shard.Id)
	}
	return nil
}

// stopped returns a copy of d with a closed epoch. It keeps the generation, because it is only a part of a step.
func stopped(d *metapb.RangeDescriptor, stop *kvpb.ShardStop) *metapb.RangeDescriptor {
	d = Clone(d)
	d.ShardLeader.Closed, d.ShardLeader.Position, d.ShardLeader.Heard = true, stop.Position, nil
	return d
}

// beginShards turns the results of a step into new shards, in place.
func beginShards(stop *kvpb.ShardStop, sources []*metapb.ShardPart, results ...*metapb.RangeDescriptor) {
	origin := &metapb.ShardCut{From: sources, Reason: stop.Reason, Generation: results[0].Generation}
	for i, d := range results {
		d.Shard.Id, d.Shard.Origin, d.Shard.Unsettled = stop.NewShards[i], origin, true
		d.Shard.EpochFloor = d.ShardLeader.Epoch
		d.Shard.Floor = nil // each copy of the new shard has all writes of its sources
		origin.To = append(origin.To, partOf(d))
	}
}

func partOf(d *metapb.RangeDescriptor) *metapb.ShardPart {
	return &metapb.ShardPart{
		Id:       ShardNumber(d),
		RangeId:  d.RangeId,
		Start:    d.Start,
		End:      d.End,
		Position: d.ShardLeader.Position,
	}
}

// FormatPoint formats a key or a hash of a shard. It returns empty for an open bound.
func FormatPoint(d *metapb.RangeDescriptor, point []byte, empty string) string {
	switch {
	case len(point) == 0:
		return empty
	case d.Shard.GetPartition() == metapb.ShardPartition_SHARD_PARTITION_HASH:
		return fmt.Sprintf("%#x", point)
	}
	return fmt.Sprintf("%q", point)
}

// LiveShards returns the newest descriptor of each shard of one group, ordered by ID. It omits the shards that have
// ended, which are those that overlap a higher generation. The descriptors may be of any age.
func LiveShards(known []*metapb.RangeDescriptor) []*metapb.RangeDescriptor {
	all := slices.SortedFunc(slices.Values(known), func(a, b *metapb.RangeDescriptor) int {
		return bytes.Compare(a.Start, b.Start)
	})
	var live []*metapb.RangeDescriptor
	outdated := make([]bool, len(all))
	for i, d := range all {
		for j := i + 1; j < len(all) && Overlap(d, all[j]); j++ {
			if d.Generation < all[j].Generation {
				outdated[i] = true
			} else {
				outdated[j] = true
			}
		}
		if !outdated[i] {
			live = append(live, d)
		}
	}
	slices.SortFunc(live, func(a, b *metapb.RangeDescriptor) int { return cmp.Compare(ShardNumber(a), ShardNumber(b)) })
	return live
}
