package main

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

// The cluster identifies a shard by the ID of its range (r212), whereas users identify it by its group and number
// (orders/112). The ranges of a modulo group have consecutive IDs, so the group's record is enough to translate both
// ways. A partitioned group needs the descriptors, because a split or merge passes a range on to a new shard.

// shardName returns the name of a shard, such as orders/112.
func shardName(group string, n uint32) string { return fmt.Sprintf("%s/%d", group, n) }

func parseShard(text string) (group string, n uint32, err error) {
	group, number, _ := strings.Cut(text, "/")
	parsed, err := strconv.ParseUint(number, 10, 32)
	if err != nil || group == "" {
		return "", 0, usageErrorf("invalid shard %q: want GROUP/NUMBER, such as orders/112", text)
	}
	return group, uint32(parsed), nil
}

// rangeName returns orders/112 for a shard, and r104 for any other range.
func rangeName(d *metapb.RangeDescriptor) string {
	if d.GetShard() != nil {
		return shardName(d.Shard.Group, desc.ShardNumber(d))
	}
	return fmt.Sprintf("r%d", d.GetRangeId())
}

// rangeIDs matches a range ID in a text from a node. It includes the surrounding words that must change if the range is
// a shard, as in "range why r212" or "r212 of orders".
var rangeIDs = regexp.MustCompile(`\b(range (?:why |show )?)?r([1-9][0-9]{2,})\b( of [a-z][a-z0-9_-]*)?`)

// withShardNames rewrites a text so that it refers to shards by name (orders/112) instead of by range ID (r212).
func (n *nodeDirectory) withShardNames(text string) string {
	if n == nil || n.groups == nil {
		return text
	}
	return rangeIDs.ReplaceAllStringFunc(text, func(s string) string {
		m := rangeIDs.FindStringSubmatch(s)
		id, _ := strconv.ParseUint(m[2], 10, 64) // after an overflow it matches no group
		for _, g := range n.groups() {
			if number, ok := n.shardOf(g, id); ok {
				return strings.Replace(m[1], "range", "shard", 1) + shardName(g.Name, number) +
					strings.TrimSuffix(m[3], " of "+g.Name)
			}
		}
		return s
	})
}

// shardOf returns the shard that a range stands for now. It returns false if the range is not in the group.
func (n *nodeDirectory) shardOf(g *metapb.KeyspaceRecord, rangeID uint64) (uint32, bool) {
	if isPartitioned(g) {
		d := n.partitions()[rangeID]
		return desc.ShardNumber(d), d != nil && d.KeyspaceId == g.KeyspaceId
	}
	number := rangeID - g.First.GetRangeId()
	return uint32(number), number < uint64(g.ShardGroup.Shards)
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
	name, n, err := parseShard(text)
	if err != nil {
		return 0, err
	}
	g, err := findShardGroup(ctx, cl, name)
	if err != nil {
		return 0, err
	}
	if isPartitioned(g) {
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: name, First: n, Limit: 1})
		if err != nil {
			return 0, err
		}
		return resp.Shards[0].Descriptor_.GetRangeId(), nil
	}
	if n >= g.ShardGroup.Shards {
		return 0, status.Errorf(codes.NotFound, "no shard %s: the last one is %s",
			text, shardName(name, g.ShardGroup.Shards-1))
	}
	return g.First.GetRangeId() + uint64(n), nil
}

func findShardGroup(ctx context.Context, cl clusterpb.ClusterClient, name string) (*metapb.KeyspaceRecord, error) {
	groups, err := fetchShardGroups(ctx, cl)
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

// fetchShardGroups returns the records of all shard groups.
func fetchShardGroups(ctx context.Context, cl clusterpb.ClusterClient) (out []*metapb.KeyspaceRecord, err error) {
	resp, err := cl.ListKeyspaces(ctx, &clusterpb.ListKeyspacesRequest{})
	for _, k := range resp.GetKeyspaces() {
		if k.ShardGroup != nil {
			out = append(out, k)
		}
	}
	return out, err
}

// fetchPartitions reads the shards of those groups that are partitioned from the index. It omits a group whose shards
// cannot be read.
func fetchPartitions(
	ctx context.Context, cl clusterpb.ClusterClient, groups ...*metapb.KeyspaceRecord,
) (out []*metapb.RangeDescriptor) {
	for _, g := range groups {
		if isPartitioned(g) {
			resp, _ := cl.ListRanges(ctx, &clusterpb.ListRangesRequest{Keyspace: g.Name})
			for _, r := range resp.GetRanges() {
				out = append(out, r.Descriptor_)
			}
		}
	}
	return out
}

func listShardGroups(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
	groups, err := fetchShardGroups(ctx, cl)
	for _, g := range groups {
		out = append(out, g.Name)
	}
	return out, err
}

func listShards(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
	groups, err := fetchShardGroups(ctx, cl)
	out = describePartitions(fetchPartitions(ctx, cl, groups...))
	for _, g := range slices.DeleteFunc(groups, isPartitioned) {
		for n := range g.ShardGroup.Shards {
			out = append(out, shardName(g.Name, n))
		}
	}
	return out, err
}

func listPartitionedShards(ctx context.Context, cl clusterpb.ClusterClient) ([]string, error) {
	groups, err := fetchShardGroups(ctx, cl)
	return describePartitions(fetchPartitions(ctx, cl, groups...)), err
}

// describePartitions returns the completions for shards that have spans.
func describePartitions(shards []*metapb.RangeDescriptor) (out []string) {
	for _, d := range shards {
		out = append(out, rangeName(d)+"\t"+toSpanView(d.Shard.GetPartition(), d.Start, d.End).sentence())
	}
	return out
}
