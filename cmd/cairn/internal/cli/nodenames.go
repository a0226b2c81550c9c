package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/meta/liveness"
)

// Directory translates between node ids, which the cluster uses, and node names, which people use. It fetches the
// names on first use.
type Directory struct {
	Records func() ([]*metapb.NodeRecord, error)
	groups  func() []*metapb.KeyspaceRecord // to name shards; may be nil
	// partitions returns the shards of the partitioned groups by range ID.
	partitions func() map[uint64]*metapb.RangeDescriptor
}

// FetchDirectory returns a directory that asks a node for the names when it first needs them.
func FetchDirectory(ctx context.Context, cl clusterpb.ClusterClient) *Directory {
	records := sync.OnceValues(func() ([]*metapb.NodeRecord, error) {
		ctx, cancel := context.WithTimeout(ctx, DirectoryTimeout)
		defer cancel()
		resp, err := cl.ListNodes(ctx, &clusterpb.ListNodesRequest{Local: true})
		return RecordsOf(resp), err
	})
	groups := sync.OnceValue(func() []*metapb.KeyspaceRecord {
		ctx, cancel := context.WithTimeout(ctx, DirectoryTimeout)
		defer cancel()
		groups, _ := FetchShardGroups(ctx, cl) // without them, shards keep their range ids
		return groups
	})
	partitions := sync.OnceValue(func() map[uint64]*metapb.RangeDescriptor {
		ctx, cancel := context.WithTimeout(ctx, DirectoryTimeout)
		defer cancel()
		byRange := map[uint64]*metapb.RangeDescriptor{}
		for _, d := range FetchPartitions(ctx, cl, groups()...) {
			byRange[d.RangeId] = d
		}
		return byRange
	})
	return &Directory{Records: records, groups: groups, partitions: partitions}
}

// DirectoryOf returns a directory of the given nodes. It knows no shards.
func DirectoryOf(records []*metapb.NodeRecord) *Directory {
	return &Directory{Records: func() ([]*metapb.NodeRecord, error) { return records, nil }}
}

// Name returns the node's name, or its id if it has none or the names are not available.
func (n *Directory) Name(id uint64) string {
	if n != nil {
		records, _ := n.Records()
		for _, r := range records {
			if r.NodeId == id && r.Name != "" {
				return r.Name
			}
		}
	}
	return fmt.Sprintf("n%d", id)
}

// List returns the names of nodes, separated by commas.
func (n *Directory) List(ids []uint64) string { return n.names().List(ids) }

// WithNames returns a message from the cluster with the names of nodes and shards in place of their IDs.
func (n *Directory) WithNames(text string) string { return n.names().Expand(text) }

func (n *Directory) names() diagnosis.Names { return diagnosis.Names{Node: n.Name, Shard: n.Shard} }

// Parse returns the ID of a node that the user has given by name (db3) or by ID (n3).
func (n *Directory) Parse(text string) (uint64, error) {
	if id, err := ParseID(text, "n", "node"); err == nil {
		return id, nil
	}
	records, err := n.Records()
	if err != nil {
		return 0, fmt.Errorf("look up node %q: %w", text, err)
	}
	var names []string
	// If no current member has this name but a former member does, return the former member's ID. The cluster then
	// rejects the request, and explains why the node left.
	var former uint64
	for _, r := range records {
		switch {
		case liveness.IsFinal(r.State) && r.Name == text:
			former = max(former, r.NodeId)
		case liveness.IsFinal(r.State):
		case r.Name == text:
			return r.NodeId, nil
		default:
			names = append(names, n.Name(r.NodeId))
		}
	}
	if former != 0 {
		return former, nil
	}
	return 0, UsageErrorf("unknown node %q (nodes: %s)", text, strings.Join(names, ", "))
}

// ParseAll parses several nodes, and returns all problems at once.
func (n *Directory) ParseAll(texts []string) (ids []uint64, err error) {
	var problems []error
	for _, text := range texts {
		id, err := n.Parse(text)
		var usage *UsageError
		switch {
		case err != nil && !errors.As(err, &usage):
			return nil, err
		case err == nil && slices.Contains(ids, id):
			err = fmt.Errorf("duplicate node %s", n.Name(id))
		}
		problems = append(problems, err)
		ids = append(ids, id)
	}
	return ids, JoinUsageErrors(problems...)
}

// Shard returns the shard that a range stands for now. The group is empty if the range is not known to be a shard.
func (n *Directory) Shard(rangeID uint64) (group string, number uint32) {
	if n == nil || n.groups == nil || base.RangeID(rangeID) < base.FirstFreeID {
		return "", 0
	}
	for _, g := range n.groups() {
		if number, ok := n.shardOf(g, rangeID); ok {
			return g.Name, number
		}
	}
	return "", 0
}

// shardOf returns the shard that a range stands for now. It returns false if the range is not in the group.
func (n *Directory) shardOf(g *metapb.KeyspaceRecord, rangeID uint64) (uint32, bool) {
	if IsPartitioned(g) {
		d := n.partitions()[rangeID]
		return desc.ShardNumber(d), d != nil && d.KeyspaceId == g.KeyspaceId
	}
	number := rangeID - g.First.GetRangeId()
	return uint32(number), number < uint64(g.ShardGroup.Shards)
}

// InLocality returns the members that are in a locality. tier is KEY=VALUE, or just the name of a zone.
func (n *Directory) InLocality(tier string) (ids []uint64, err error) {
	records, err := n.Records()
	for _, r := range records {
		matches := func(t *metapb.LocalityTier) bool {
			return t.Key+"="+t.Value == tier || t.Key == "zone" && t.Value == tier
		}
		if !liveness.IsFinal(r.State) && slices.ContainsFunc(r.Locality, matches) {
			ids = append(ids, r.NodeId)
		}
	}
	if err == nil && len(ids) == 0 {
		err = UsageErrorf("--zone: no node is in %q: see the localities with cairn node ls", tier)
	}
	return ids, err
}

// ParseID parses an ID with an optional prefix. kind names the object in the error.
func ParseID(text, prefix, kind string) (uint64, error) {
	id, err := strconv.ParseUint(strings.TrimPrefix(text, prefix), 10, 64)
	if err != nil || id == 0 {
		return 0, fmt.Errorf("invalid %s ID %q: want a number such as 7, or %s7", kind, text, prefix)
	}
	return id, nil
}

// RecordsOf returns the records of the listed nodes. resp may be nil.
func RecordsOf(resp *clusterpb.ListNodesResponse) []*metapb.NodeRecord {
	records := make([]*metapb.NodeRecord, len(resp.GetNodes()))
	for i, n := range resp.GetNodes() {
		records[i] = n.Record
	}
	return records
}

// StatusNames returns a directory of the nodes in a status, which may be nil.
func StatusNames(resp *clusterpb.StatusResponse) *Directory {
	records := make([]*metapb.NodeRecord, len(resp.GetNodes()))
	for i, n := range resp.GetNodes() {
		records[i] = n.Node
	}
	return DirectoryOf(records)
}
