package cli

import (
	"context"
	"fmt"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

// ShardName returns the name of a shard, such as orders/112.
func ShardName(group string, n uint32) string { return fmt.Sprintf("%s/%d", group, n) }

// RangeName returns orders/112 for a shard, and r104 for any other range.
func RangeName(d *metapb.RangeDescriptor) string {
	if d.GetShard() != nil {
		return ShardName(d.Shard.Group, desc.ShardNumber(d))
	}
	return fmt.Sprintf("r%d", d.GetRangeId())
}

// FetchShardGroups returns the records of all shard groups.
func FetchShardGroups(ctx context.Context, cl clusterpb.ClusterClient) (out []*metapb.KeyspaceRecord, err error) {
	resp, err := cl.ListKeyspaces(ctx, &clusterpb.ListKeyspacesRequest{})
	for _, k := range resp.GetKeyspaces() {
		if k.ShardGroup != nil {
			out = append(out, k)
		}
	}
	return out, err
}

// FetchPartitions reads the shards of those groups that are partitioned from the index. It omits a group whose shards
// cannot be read.
func FetchPartitions(
	ctx context.Context, cl clusterpb.ClusterClient, groups ...*metapb.KeyspaceRecord,
) (out []*metapb.RangeDescriptor) {
	for _, g := range groups {
		if IsPartitioned(g) {
			resp, _ := cl.ListRanges(ctx, &clusterpb.ListRangesRequest{Keyspace: g.Name})
			for _, r := range resp.GetRanges() {
				out = append(out, r.Descriptor_)
			}
		}
	}
	return out
}

// IsPartitioned reports whether a keyspace is a shard group whose shards can split. rec may be nil.
func IsPartitioned(rec *metapb.KeyspaceRecord) bool {
	return desc.PartitionedGroup(rec.GetShardGroup())
}
