package main

import (
	"context"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// The cluster identifies a shard by the ID of its range (r212), whereas users identify it by its group and number
// (orders/112). The ranges of a modulo group have consecutive IDs, so the group's record is enough to translate both
// ways. A partitioned group needs the descriptors, because a split or merge passes a range on to a new shard.

func parseShard(text string) (group string, n uint32, err error) {
	group, number, _ := strings.Cut(text, "/")
	parsed, err := strconv.ParseUint(number, 10, 32)
	if err != nil || group == "" {
		return "", 0, cli.UsageErrorf("invalid shard %q: want GROUP/NUMBER, such as orders/112", text)
	}
	return group, uint32(parsed), nil
}

// findShard is like parseShard, but also accepts the name of a group that has only one shard.
func findShard(ctx context.Context, cl clusterpb.ClusterClient, text string) (group string, n uint32, err error) {
	if text == "" || strings.Contains(text, "/") {
		return parseShard(text)
	}
	ctx, cancel := context.WithTimeout(ctx, cli.StatusTimeout)
	defer cancel()
	g, err := findShardGroup(ctx, cl, text)
	switch {
	case status.Code(err) == codes.NotFound:
		return "", 0, cli.UsageErrorf("invalid shard %q: want GROUP/NUMBER, or a group from cairn shard-group ls", text)
	case err != nil:
		return "", 0, err
	case cli.IsPartitioned(g): // the record has only the initial number of shards
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: text, Limit: anyShard})
		if err != nil {
			return "", 0, err
		}
		if len(resp.Shards) == 1 && resp.Next == 0 {
			return text, resp.Shards[0].Shard, nil
		}
	case g.ShardGroup.Shards == 1:
		return text, 0, nil
	}
	return "", 0, cli.UsageErrorf("%s has several shards: give one from cairn shard ls %[1]s", text)
}

// resolveRange parses a range ID, or a shard such as orders/112.
func resolveRange(ctx context.Context, cl clusterpb.ClusterClient, text string) (uint64, error) {
	if !strings.Contains(text, "/") {
		return parseRange(text)
	}
	return resolveShard(ctx, cl, text)
}

// resolveShard returns the range of a shard.
func resolveShard(ctx context.Context, cl clusterpb.ClusterClient, text string) (uint64, error) {
	name, n, err := findShard(ctx, cl, text)
	if err != nil {
		return 0, err
	}
	g, err := findShardGroup(ctx, cl, name)
	if err != nil {
		return 0, err
	}
	if cli.IsPartitioned(g) {
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: name, First: n, Limit: 1})
		if err != nil {
			return 0, err
		}
		return resp.Shards[0].Descriptor_.GetRangeId(), nil
	}
	if n >= g.ShardGroup.Shards {
		return 0, status.Errorf(codes.NotFound, "no shard %s: the last one is %s",
			text, cli.ShardName(name, g.ShardGroup.Shards-1))
	}
	return g.First.GetRangeId() + uint64(n), nil
}

func findShardGroup(ctx context.Context, cl clusterpb.ClusterClient, name string) (*metapb.KeyspaceRecord, error) {
	groups, err := cli.FetchShardGroups(ctx, cl)
	if err != nil {
		return nil, err
	}
	for _, g := range groups {
		if g.Name == name {
			return g, nil
		}
	}
	return nil, status.Errorf(codes.NotFound, "no shard group %s: list the groups with cairn shard-group ls", name)
}

func listShardGroups(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
	groups, err := cli.FetchShardGroups(ctx, cl)
	for _, g := range groups {
		out = append(out, g.Name)
	}
	return out, err
}

func listShards(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
	groups, err := cli.FetchShardGroups(ctx, cl)
	out = describePartitions(cli.FetchPartitions(ctx, cl, groups...))
	for _, g := range slices.DeleteFunc(groups, cli.IsPartitioned) {
		for n := range g.ShardGroup.Shards {
			out = append(out, cli.ShardName(g.Name, n))
		}
	}
	return out, err
}

func listPartitionedShards(ctx context.Context, cl clusterpb.ClusterClient) ([]string, error) {
	groups, err := cli.FetchShardGroups(ctx, cl)
	return describePartitions(cli.FetchPartitions(ctx, cl, groups...)), err
}

// describePartitions returns the completions for shards that have spans.
func describePartitions(shards []*metapb.RangeDescriptor) (out []string) {
	for _, d := range shards {
		out = append(out, cli.RangeName(d)+"\t"+toSpanView(d.Shard.GetPartition(), d.Start, d.End).sentence())
	}
	return out
}

// anyShard is the limit of a request for some shard of a group. A limit of 1 would insist on shard 0, which may have
// split.
const anyShard = 2
