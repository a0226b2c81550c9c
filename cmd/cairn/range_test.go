package main

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
)

// rangeNode serves ListRanges and MergeRange with fixed responses.
type rangeNode struct {
	clusterpb.UnimplementedClusterServer
	ranges       []*clusterpb.IndexedRange
	mergeRequest *clusterpb.MergeRangeRequest // the latest one
	err          error
}

func (f *rangeNode) ListRanges(context.Context, *clusterpb.ListRangesRequest) (*clusterpb.ListRangesResponse, error) {
	return &clusterpb.ListRangesResponse{Ranges: f.ranges}, f.err
}

func (f *rangeNode) MergeRange(
	_ context.Context, req *clusterpb.MergeRangeRequest,
) (*clusterpb.MergeRangeResponse, error) {
	f.mergeRequest = req
	merged := desc.Clone(f.ranges[0].Descriptor_)
	merged.End, merged.Absorbing = nil, f.ranges[1].Descriptor_.RangeId
	return &clusterpb.MergeRangeResponse{Merged: merged}, f.err
}

func indexed(t *testing.T, lines ...string) (out []*clusterpb.IndexedRange) {
	for _, l := range lines {
		d, err := desctest.Parse(l)
		if err != nil {
			t.Fatal(err)
		}
		out = append(out, &clusterpb.IndexedRange{Keyspace: "shards", Descriptor_: d})
	}
	return out
}

// TestRangeGolden includes ranges in both states of a merge.
func TestRangeGolden(t *testing.T) {
	f := &rangeNode{ranges: indexed(t,
		"r100 ks100 [-∞, k) gen 5: 1@n1 2@n2 3@n3 next 4",
		"r101 ks100 [k, p) gen 7: 1@n1 2@n2 3@n3 next 4 frozen for r100 gen 5 at -∞",
		"r102 ks100 [p, +∞) gen 9: 1@n1(outgoing) 2@n2 3@n3 4@n4(incoming) next 5",
		"r110 ks101 [-∞, +∞) gen 9: 1@n1 2@n2 3@n3 next 4 subsuming r111",
	)}
	address := serve(t, f)
	for _, c := range []struct{ args, file string }{
		{"range ls", "ranges.txt"},
		{"range ls -o json", "ranges.json"},
		{"range show r101", "range.txt"},
		{"range merge --keyspace shards --key a", "merged.txt"},
	} {
		stdout, stderr, code := cairn(t, map[string]string{cli.HostEnv: address}, strings.Fields(c.args)...)
		if code != cli.ExitOK || stderr != "" {
			t.Fatalf("%s: got exit code %d, stderr %q; want 0 and none", c.args, code, stderr)
		}
		golden(t, c.file, stdout)
	}
	if r := f.mergeRequest; r.Keyspace != "shards" || string(r.Key) != "a" || r.DryRun {
		t.Errorf("merge: got request %v, want keyspace shards, key a, no dry run", r)
	}
	if _, _, code := cairn(t, nil, "range", "merge", "--keyspace", "shards", "--key", "a",
		"--dry-run", "--host", address); code != cli.ExitOK || !f.mergeRequest.DryRun {
		t.Errorf("merge --dry-run: got exit code %d, request %v; want 0 and a dry run", code, f.mergeRequest)
	}
	if _, stderr, code := cairn(t, nil, "range", "show", "r5", "--host", address); code != cli.ExitFailed ||
		!strings.Contains(stderr, "cairn range ls") {
		t.Errorf("show an unknown range: got exit code %d, %q; want %d and a hint", code, stderr, cli.ExitFailed)
	}
	f.err = status.Error(codes.FailedPrecondition, "r100 has no right neighbour")
	const want = "cairn: range merge: r100 has no right neighbour\n"
	if _, stderr, code := cairn(t, nil, "range", "merge", "--keyspace", "shards", "--key", "a",
		"--host", address); code != cli.ExitFailed || stderr != want {
		t.Errorf("rejected merge: got exit code %d, %q; want %d, %q", code, stderr, cli.ExitFailed, want)
	}
}

func TestShardGolden(t *testing.T) {
	group := &metapb.KeyspaceRecord{
		Name:       "orders",
		State:      metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE,
		First:      &metapb.RangeDescriptor{RangeId: 100},
		ShardGroup: &metapb.ShardGroup{Shards: 3, Acks: metapb.ShardAcks_SHARD_ACKS_MAJORITY},
	}
	f := &shardNode{rangeNode: rangeNode{ranges: indexed(t,
		"r100 ks100m [-∞, a) gen 5: 1@n1 2@n2 3@n3 next 4",
		"r101 ks100m [a, b) gen 5: 1@n1 2@n2 3@n3 next 4",
		"r102 ks100m [b, +∞) gen 5: 1@n1 2@n2 3@n3 next 4",
	)}, group: group}
	for i, r := range f.ranges {
		r.Keyspace, r.Descriptor_.Shard = "orders", &metapb.ShardSettings{Group: "orders"}
		r.Descriptor_.Start = []byte{0, 0, 0, byte(i)}
	}
	f.ranges[0].Descriptor_.ShardLeader = &metapb.ShardLeader{
		Epoch:     7,
		ReplicaId: 2,
		NodeId:    2,
		Endpoint:  "10.0.0.2:7500",
	}
	f.ranges[1].Descriptor_.ShardLeader = &metapb.ShardLeader{
		Epoch:     8,
		ReplicaId: 3,
		NodeId:    3,
		Endpoint:  "10.0.0.3:7500",
		Closed:    true,
	}
	f.ranges[2].Descriptor_.ShardLeader = &metapb.ShardLeader{Epoch: 9, ReplicaId: 1, NodeId: 1} // its node is dead
	address := serve(t, f)
	for _, c := range []struct{ args, file string }{
		{"shard ls orders", "shards.txt"},
		{"shard ls orders -o json", "shards.json"},
		{"shard show orders/0", "shard-show.txt"},
		{"events --all --group orders -o json", "events.json"},
		{"shard-group ls", "shard-groups.txt"},
		{"shard-group create orders --shards 3 --replication async constraints=+region=eu:2", "shard-groups.txt"},
		{"range show orders/2", "shard-range.txt"},
	} {
		stdout, stderr, code := cairn(t, map[string]string{cli.HostEnv: address}, strings.Fields(c.args)...)
		if code != cli.ExitOK || stderr != "" {
			t.Fatalf("%s: got exit code %d, stderr %q; want 0 and none", c.args, code, stderr)
		}
		golden(t, c.file, stdout)
	}
	if stdout, _, _ := cairn(t, nil, "shard", "show", "orders/2",
		"--host", address); !strings.Contains(stdout, "last known leader") {
		t.Errorf("shard with an unreachable leader: got\n%s\nwant the last known leader", stdout)
	}
	if r := f.request; r.GetShardGroup().GetAcks() != metapb.ShardAcks_SHARD_ACKS_ASYNC ||
		r.Placement.GetReplicas() != 3 || len(r.Placement.GetConstraints()) != 1 {
		t.Errorf("shard-group create: got request %v", r)
	}
	for _, c := range []struct {
		args, want string
		code       int
	}{
		{"range why orders/9", "no shard orders/9", cli.ExitFailed},
		{"events --kind boom", "valid: leader-changed, possible-loss", cli.ExitUsage},
		{"shard why r100", "want GROUP/NUMBER", cli.ExitUsage},
		{"range why orders/x", "want GROUP/NUMBER", cli.ExitUsage},
		{"shard-group create orders --shards 3 --replication some", "valid: majority, in-sync, async", cli.ExitUsage},
		{"shard-group create kv --storage none --replication async", "does not support the mode async", cli.ExitUsage},
		{"shard-group create orders --shards 3 moves=4", "applies to the whole cluster", cli.ExitUsage},
		{"shard-group drop orders", "--yes-delete-all-of orders", cli.ExitUsage},
	} {
		if _, stderr, code := cairn(t, map[string]string{cli.HostEnv: address},
			strings.Fields(c.args)...); code != c.code || !strings.Contains(stderr, c.want) {
			t.Errorf("%s: got exit code %d, %q; want %d, %q", c.args, code, stderr, c.code, c.want)
		}
	}
}

// shardNode also serves one shard group.
type shardNode struct {
	rangeNode
	group   *metapb.KeyspaceRecord
	request *clusterpb.CreateKeyspaceRequest
}

func (f *shardNode) ListKeyspaces(
	context.Context, *clusterpb.ListKeyspacesRequest,
) (*clusterpb.ListKeyspacesResponse, error) {
	return &clusterpb.ListKeyspacesResponse{Keyspaces: []*metapb.KeyspaceRecord{f.group}}, nil
}

func (f *shardNode) CreateKeyspace(
	_ context.Context, req *clusterpb.CreateKeyspaceRequest,
) (*clusterpb.CreateKeyspaceResponse, error) {
	f.request = req
	return &clusterpb.CreateKeyspaceResponse{Keyspace: f.group}, nil
}

// ListShards returns one shard per call. Node 1 does not answer.
func (f *shardNode) ListShards(
	_ context.Context, req *clusterpb.ListShardsRequest,
) (*clusterpb.ListShardsResponse, error) {
	return &clusterpb.ListShardsResponse{
		Group: &clusterpb.ShardGroupStatus{Record: f.group},
		Next:  (req.First + 1) % uint32(len(f.ranges)),
		Shards: []*clusterpb.ShardStatus{{
			Shard: req.First, Descriptor_: f.ranges[req.First].Descriptor_, Copies: []*clusterpb.CopyStatus{
				{
					NodeId:    2,
					Serves:    req.First == 0,
					Whole:     true,
					Position:  &metapb.ShardPosition{Epoch: 7, Offset: 120},
					Bytes:     5 << 20,
					Rate:      12,
					Followers: []*clusterpb.FollowerStatus{{ReplicaId: 3, BytesLeft: 2 << 20, BytesUnapplied: 1 << 20}},
				},
				{
					NodeId:   3,
					Whole:    true,
					Position: &metapb.ShardPosition{Epoch: 6, Offset: 80},
					Bytes:    3 << 20,
					Waiting:  "disk full",
				},
			},
		}},
	}, nil
}

func (f *shardNode) ListEvents(
	_ context.Context, req *clusterpb.ListEventsRequest,
) (*clusterpb.ListEventsResponse, error) {
	resp := &clusterpb.ListEventsResponse{Events: []*clusterpb.Event{
		{
			NodeId:     2,
			UnixMicros: 18e14,
			Kind:       clusterpb.Kind_KIND_LEADER_CHANGED,
			Group:      req.Filter.Group,
			Shard:      new(uint32),
			Epoch:      7,
			PeerNodeId: 1,
			Message:    "failover",
		},
	}}
	if req.Filter.Shard != nil {
		resp.Unreachable = []uint64{1}
	}
	return resp, nil
}

func TestGroupStandsForItsOnlyShard(t *testing.T) {
	for shards, want := range map[uint32]string{1: "pg/0", 2: "pg has several shards"} {
		f := &shardNode{
			rangeNode: rangeNode{ranges: indexed(t, "r100 ks100m [-∞, +∞) gen 5: 1@n1 2@n2 3@n3 next 4")},
			group:     &metapb.KeyspaceRecord{Name: "pg", ShardGroup: &metapb.ShardGroup{Shards: shards}},
		}
		stdout, stderr, code := cairn(t, nil, "shard", "show", "pg", "--host", serve(t, f))
		if !strings.Contains(stdout+stderr, want) || (code == cli.ExitOK) != (shards == 1) {
			t.Errorf("%d shards: got exit code %d, stdout %q, stderr %q; want %q", shards, code, stdout, stderr, want)
		}
	}
}
