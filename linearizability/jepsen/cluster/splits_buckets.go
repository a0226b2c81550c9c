package cluster

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/linearizability/splitprobe"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
)

// Workloads and nemeses address the shards 0 to n-1. If shards split, each of these numbers names a bucket instead: a
// prefix of keys, which no split divides. A request for a bucket goes to the shard that owns the bucket at that moment.

// bucketPrefix returns the prefix of a bucket. Even buckets sort before the scanner's keys, and odd ones after them.
func bucketPrefix(id shard.ID) string {
	return fmt.Sprintf("%c%02d%s", "az"[id%2], id, splitprobe.BucketSuffix)
}

// doInBucket runs a transaction on the keys of a bucket.
func doInBucket(ctx context.Context, kv *shardkv.Client, id shard.ID, txn *kvpb.Txn) (*kvpb.Result, error) {
	prefix, txn := []byte(bucketPrefix(id)), proto.CloneOf(txn)
	for _, item := range slices.Concat(txn.Conditions, txn.Puts) {
		item.Key = slices.Concat(prefix, item.Key)
	}
	for i, key := range txn.Deletes {
		txn.Deletes[i] = slices.Concat(prefix, key)
	}
	if len(txn.ReadTo) > 0 {
		txn.ReadFrom, txn.ReadTo = slices.Concat(prefix, txn.ReadFrom), slices.Concat(prefix, txn.ReadTo)
	}
	result, err := kv.DoKey(ctx, string(prefix), txn)
	for _, item := range result.GetItems() {
		item.Key = bytes.TrimPrefix(item.Key, prefix)
	}
	return result, err
}

// Route returns the route of a shard or a bucket.
func (g *ShardGroup) Route(id shard.ID) goclient.ShardRoute {
	if g.splits.CutsDatabase() {
		return g.Routes.Find(bucketPrefix(id))
	}
	return g.Routes.Route(id)
}

// ShardName returns the name that commands use for a shard, or for the present shard of a bucket.
func (g *ShardGroup) ShardName(id shard.ID) string { return fmt.Sprint(GroupName, "/", g.Route(id).ID) }

// isDescribedBy reports whether a descriptor of the group is that of a shard or a bucket.
func (g *ShardGroup) isDescribedBy(id shard.ID, d *metapb.RangeDescriptor) bool {
	if g.splits.CutsDatabase() {
		return spanOf(d).Contains([]byte(g.splits.point(bucketPrefix(id))))
	}
	return shardOf(d) == id
}

// newest returns the newest descriptor of a shard or a bucket among some of the group, or nil.
func (g *ShardGroup) newest(id shard.ID, all []*metapb.RangeDescriptor) (newest *metapb.RangeDescriptor) {
	for _, d := range all {
		if g.isDescribedBy(id, d) && d.Generation >= newest.GetGeneration() {
			newest = d
		}
	}
	return newest
}

// Descriptor returns the descriptor of a shard or a bucket in a status, or nil.
func (g *ShardGroup) Descriptor(st *clusterpb.StatusResponse, id shard.ID) *metapb.RangeDescriptor {
	return g.newest(id, DescriptorsOf(st, g.ID))
}

func shardOf(d *metapb.RangeDescriptor) shard.ID { return shard.ID(desc.ShardNumber(d)) }

func spanOf(d *metapb.RangeDescriptor) shard.Span {
	return shard.Span{Start: string(d.Start), End: string(d.End)}
}
