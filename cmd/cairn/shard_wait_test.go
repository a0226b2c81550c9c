package main

import (
	"context"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// stuckShard is a cluster whose only shard is led by n1. Its copy on n2 cannot follow, and a transfer never ends.
type stuckShard struct{ clusterpb.ClusterClient }

func (stuckShard) ListShards(
	context.Context, *clusterpb.ListShardsRequest, ...grpc.CallOption,
) (*clusterpb.ListShardsResponse, error) {
	group := &metapb.KeyspaceRecord{ShardGroup: &metapb.ShardGroup{Shards: 1}}
	shard := &clusterpb.ShardStatus{
		Descriptor_: &metapb.RangeDescriptor{
			Replicas:    []*metapb.Replica{{ReplicaId: 1, NodeId: 1}, {ReplicaId: 2, NodeId: 2}},
			ShardLeader: &metapb.ShardLeader{ReplicaId: 1, NodeId: 1},
		},
		Copies: []*clusterpb.CopyStatus{{NodeId: 1, Serves: true}, {NodeId: 2, Waiting: "disk full"}},
	}
	return &clusterpb.ListShardsResponse{
		Group:  &clusterpb.ShardGroupStatus{Record: group, Shards: 1},
		Shards: []*clusterpb.ShardStatus{shard},
	}, nil
}

func (stuckShard) TransferRange(
	ctx context.Context, _ *clusterpb.TransferRangeRequest, _ ...grpc.CallOption,
) (*clusterpb.TransferRangeResponse, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// relapsingShard is a stuckShard whose transfers succeed, although n1 leads again afterwards.
type relapsingShard struct{ stuckShard }

func (relapsingShard) TransferRange(
	context.Context, *clusterpb.TransferRangeRequest, ...grpc.CallOption,
) (*clusterpb.TransferRangeResponse, error) {
	return &clusterpb.TransferRangeResponse{FromNode: 1, ToNode: 2}, nil
}

func TestTransferFailsIfAnotherCopyServes(t *testing.T) {
	names := cli.DirectoryOf([]*metapb.NodeRecord{{NodeId: 1, Name: "db1"}, {NodeId: 2, Name: "db2"}})
	w := newShardWait(cli.Env{Err: io.Discard}, relapsingShard{}, printer{nodes: names})
	_, err := w.transfer(t.Context(), "orders/0", &clusterpb.TransferRangeRequest{ToNode: 2})
	if want := "db1 leads it now"; err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got the error %v, want %q", err, want)
	}
}

func TestShardWaitReportsItsReasonOnce(t *testing.T) {
	for want, wait := range map[string]func(context.Context, *shardWait) error{
		"waiting for orders/0: db2: disk full (0 of 1 shards are ready)\n": func(
			ctx context.Context, w *shardWait,
		) error {
			return w.Complete(ctx, "orders")
		},
		"waiting for orders/0: db2: disk full\n": func(ctx context.Context, w *shardWait) error {
			_, err := w.transfer(ctx, "orders/0", &clusterpb.TransferRangeRequest{ToNode: 2})
			return err
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			var got strings.Builder
			names := cli.DirectoryOf([]*metapb.NodeRecord{{NodeId: 2, Name: "db2"}})
			err := wait(ctx, newShardWait(cli.Env{Err: &got}, stuckShard{}, printer{nodes: names}))
			if err == nil || got.String() != want {
				t.Errorf("got %q, error %v; want %q, and an error", &got, err, want)
			}
		})
	}
}
