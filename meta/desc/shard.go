package desc

import (
	"encoding/binary"
	"fmt"
	"math/bits"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// ShardKey returns the key of a shard whose group is not partitioned. The shard's range starts at this key, except
// that the range of shard 0 starts at the empty key.
func ShardKey(shard uint32) []byte { return binary.BigEndian.AppendUint32(nil, shard) }

// ShardNumber returns the number of the shard that a range stands for.
func ShardNumber(d *metapb.RangeDescriptor) uint32 {
	if Partitioned(d) {
		return d.Shard.Id
	}
	return base.ShardNumber(d.GetStart())
}

// ShardName returns the name of the shard that a range stands for, such as "orders/3".
func ShardName(d *metapb.RangeDescriptor) string {
	return fmt.Sprintf("%s/%d", d.GetShard().GetGroup(), ShardNumber(d))
}

// Partitioned reports whether a range stands for a shard that owns a span of keys or hashes, and so may split or merge.
func Partitioned(d *metapb.RangeDescriptor) bool {
	return d.GetShard().GetPartition() != metapb.ShardPartition_SHARD_PARTITION_UNSPECIFIED
}

// PartitionedGroup reports whether the shards of a group own spans of keys or hashes. g may be nil.
func PartitionedGroup(g *metapb.ShardGroup) bool {
	return g.GetPartition() != metapb.ShardPartition_SHARD_PARTITION_UNSPECIFIED
}

// InitialStart returns the start of the range with which a shard other than shard 0 is created.
func InitialStart(g *metapb.ShardGroup, shard uint32) []byte {
	if !PartitionedGroup(g) {
		return ShardKey(shard)
	}
	hash, _ := bits.Div64(uint64(shard), 0, uint64(g.Shards)) // 2^64 * shard / g.Shards
	return binary.BigEndian.AppendUint64(nil, hash)
}

// WithShardLeader returns the descriptor with l as the leader of its shard.
func WithShardLeader(d *metapb.RangeDescriptor, l *metapb.ShardLeader) *metapb.RangeDescriptor {
	next := successor(d)
	next.ShardLeader = l
	if next.Shard.GetAcceptLoss() { // this leader may be below the position of the promotion
		next.Shard.AcceptLoss, next.Shard.PromotedAt = false, nil
	}
	if next.Shard.GetFloor() != nil && (d.Shard.AcceptLoss || IsBelowFloor(d, l.Position)) {
		next.Shard.Floor = nil
	}
	// No majority may have the leader's data yet, and a copy with only a part of it must not lead.
	if BeginsLineage(d) || IsRediscovering(d) {
		next.Shard.PromotedAt = l.Position
	}
	if d.Shard.GetForked() { // the other copies set their data aside, so they no longer vouch for any position
		next.Shard.Forked, next.Shard.PromotedAt = false, l.Position
	}
	if ConvertingAcks(d) { // the new leader must not wait for its predecessor
		for _, r := range next.Replicas {
			r.Sync = Out
		}
	}
	return next
}

// ShardPaused is the reason why a paused shard does not change.
const ShardPaused = "the shard is paused (end this with cairn shard resume)"

// WithShardSettings returns the descriptor with s as the settings of its shard.
func WithShardSettings(d *metapb.RangeDescriptor, s *metapb.ShardSettings) *metapb.RangeDescriptor {
	next := successor(d)
	next.Shard = s
	return next
}

// AppliesTo reports whether the policy of a single shard applies to a shard of the same group. In a partitioned group,
// a policy belongs to a span, so the successors of a shard inherit it.
func AppliesTo(p *metapb.ShardPolicy, d *metapb.RangeDescriptor) bool {
	if p.Span == nil {
		return p.RangeId == d.RangeId
	}
	return EndAfter(p.Span.End, d.Start) && EndAfter(d.End, p.Span.Start)
}

// OwnPlacement returns the settings in which a shard differs from the policy of its group, or nil. group may be nil.
func OwnPlacement(group *metapb.PolicyRecord, d *metapb.RangeDescriptor) *metapb.PlacementPolicy {
	for _, p := range group.GetShards() {
		if AppliesTo(p, d) {
			return p.Placement
		}
	}
	return nil
}
