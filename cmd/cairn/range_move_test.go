package main

import (
	"context"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// splitGroup is a cluster whose shard orders/0 has split into orders/1 and orders/2. No copy of orders/2 answers.
type splitGroup struct{ clusterpb.ClusterClient }

func (splitGroup) ListKeyspaces(
	context.Context, *clusterpb.ListKeyspacesRequest, ...grpc.CallOption,
) (*clusterpb.ListKeyspacesResponse, error) {
	group := &metapb.ShardGroup{Shards: 1, Partition: metapb.ShardPartition_SHARD_PARTITION_KEY}
	orders := &metapb.KeyspaceRecord{Name: "orders", ShardGroup: group}
	return &clusterpb.ListKeyspacesResponse{Keyspaces: []*metapb.KeyspaceRecord{orders}}, nil
}

func (splitGroup) ListShards(
	_ context.Context, req *clusterpb.ListShardsRequest, _ ...grpc.CallOption,
) (*clusterpb.ListShardsResponse, error) {
	shards := []*clusterpb.ShardStatus{{Shard: 1}, {Shard: 2}}
	switch {
	case req.Limit > 1:
		return &clusterpb.ListShardsResponse{Shards: shards}, nil
	case req.First == 1:
		return &clusterpb.ListShardsResponse{Shards: shards[:1]}, nil
	case req.First == 2:
		return nil, status.Error(codes.Unavailable, "no node reports a copy")
	}
	return nil, status.Error(codes.NotFound, "the shard was split")
}

func TestMoveFailsIfItsShardHasSplit(t *testing.T) {
	for name, want := range map[string]bool{"orders/0": true, "orders": true, "orders/1": false, "orders/2": false} {
		if err := checkMovedShard(t.Context(), splitGroup{}, name); (err != nil) != want {
			t.Errorf("%s: got %v, want an error: %t", name, err, want)
		}
	}
}
