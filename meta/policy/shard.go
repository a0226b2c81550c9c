package policy

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Shard returns the settings of one shard as a record, with the generation of its group's record. Settings that the
// shard does not override are taken from inherited, which may be nil.
func Shard(group *metapb.PolicyRecord, shard uint32, inherited *metapb.PlacementPolicy) *metapb.PolicyRecord {
	p := cloneNonNil(&metapb.PolicyRecord{
		Generation: group.Generation,
		ShardGroup: group.ShardGroup,
		Placement:  inherited,
	}, base.KeyspaceID(group.KeyspaceId))
	if i, ok := findShard(group, shard); ok {
		own := proto.CloneOf(group.Shards[i].Placement)
		if len(own.GetConstraints()) > 0 {
			p.Placement.Constraints = own.Constraints
		}
		if len(own.GetLeaders()) > 0 {
			p.Placement.Leaders = own.Leaders
		}
	}
	return p
}

// WithShard returns a copy of a group's record in which the placement of one shard is replaced. An empty placement
// removes the shard's override. The error is a *base.Refused.
func WithShard(group *metapb.PolicyRecord, s *metapb.ShardPolicy) (*metapb.PolicyRecord, error) {
	shared := firstSetKey(s.Placement, slices.DeleteFunc(Keys(), func(k Key) bool {
		return !k.PerKeyspace || k.Name == "constraints" || k.Name == "leaders"
	}))
	if shared == "replicas" {
		shared = "number of replicas"
	}
	if shared != "" {
		return nil, malformed("all shards of a group have the same "+shared, "set it with --keyspace "+group.ShardGroup)
	}
	p := proto.CloneOf(group)
	i, ok := findShard(p, s.Shard)
	if ok {
		p.Shards = slices.Delete(p.Shards, i, i+1)
	}
	if proto.Size(s.Placement) > 0 {
		p.Shards = slices.Insert(p.Shards, i, s)
	}
	if len(p.Shards) > maxShardPolicies {
		return nil, &base.Refused{
			For: base.RefusedState,
			Reason: fmt.Sprintf("%d shards of %s have a policy already, which is the limit",
				maxShardPolicies, group.ShardGroup),
			Instead: "reset the policy of another shard, or put such shards into a separate group",
		}
	}
	return p, nil
}

// Isolate returns a copy of a partitioned group's record in which the placement that a shard has inherited is listed
// under the shard's ID. Shard and WithShard can then read and replace it without affecting the shard's siblings.
func Isolate(group *metapb.PolicyRecord, d *metapb.RangeDescriptor) *metapb.PolicyRecord {
	p := proto.CloneOf(group)
	p.Shards = nil
	add := func(shard uint32, start, end []byte, placement *metapb.PlacementPolicy) {
		span := &metapb.ShardPart{Start: start, End: end}
		p.Shards = append(p.Shards, &metapb.ShardPolicy{Shard: shard, Span: span, Placement: placement})
	}
	for _, s := range group.Shards {
		if !desc.AppliesTo(s, d) {
			p.Shards = append(p.Shards, s)
			continue
		}
		if bytes.Compare(s.Span.Start, d.Start) < 0 {
			add(s.Shard, s.Span.Start, d.Start, s.Placement)
		}
		if len(d.End) > 0 && desc.EndAfter(s.Span.End, d.End) {
			add(s.Shard, d.End, s.Span.End, s.Placement)
		}
	}
	if own := desc.OwnPlacement(group, d); own != nil {
		add(d.Shard.Id, d.Start, d.End, own)
	}
	slices.SortStableFunc(p.Shards, func(a, b *metapb.ShardPolicy) int { return cmp.Compare(a.Shard, b.Shard) })
	return p
}

func findShard(group *metapb.PolicyRecord, shard uint32) (int, bool) {
	return slices.BinarySearchFunc(group.Shards, shard, func(s *metapb.ShardPolicy, n uint32) int {
		return cmp.Compare(s.Shard, n)
	})
}
