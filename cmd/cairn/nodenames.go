package main

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/liveness"
)

// nodeDirectory translates between node ids, which the cluster uses, and node names, which people use. It fetches the
// names on first use.
type nodeDirectory struct {
	records func() ([]*metapb.NodeRecord, error)
	groups  func() []*metapb.KeyspaceRecord // to name shards; may be nil
	// partitions returns the shards of the partitioned groups by range ID.
	partitions func() map[uint64]*metapb.RangeDescriptor
}

// directoryTimeout limits the request for the names, which any node answers from memory.
const directoryTimeout = 2 * time.Second

// fetchDirectory returns a directory that asks a node for the names when it first needs them.
func fetchDirectory(ctx context.Context, cl clusterpb.ClusterClient) *nodeDirectory {
	records := sync.OnceValues(func() ([]*metapb.NodeRecord, error) {
		ctx, cancel := context.WithTimeout(ctx, directoryTimeout)
		defer cancel()
		resp, err := cl.ListNodes(ctx, &clusterpb.ListNodesRequest{Local: true})
		return recordsOf(resp), err
	})
	groups := sync.OnceValue(func() []*metapb.KeyspaceRecord {
		ctx, cancel := context.WithTimeout(ctx, directoryTimeout)
		defer cancel()
		groups, _ := fetchShardGroups(ctx, cl) // without them, shards keep their range ids
		return groups
	})
	partitions := sync.OnceValue(func() map[uint64]*metapb.RangeDescriptor {
		ctx, cancel := context.WithTimeout(ctx, directoryTimeout)
		defer cancel()
		byRange := map[uint64]*metapb.RangeDescriptor{}
		for _, d := range fetchPartitions(ctx, cl, groups()...) {
			byRange[d.RangeId] = d
		}
		return byRange
	})
	return &nodeDirectory{records: records, groups: groups, partitions: partitions}
}

// directoryOf returns a directory of the given nodes. It knows no shards.
func directoryOf(records []*metapb.NodeRecord) *nodeDirectory {
	return &nodeDirectory{records: func() ([]*metapb.NodeRecord, error) { return records, nil }}
}

// name returns the node's name, or its id if it has none or the names are not available.
func (n *nodeDirectory) name(id uint64) string {
	if n != nil {
		records, _ := n.records()
		for _, r := range records {
			if r.NodeId == id && r.Name != "" {
				return r.Name
			}
		}
	}
	return fmt.Sprintf("n%d", id)
}

// list returns the names of nodes, separated by commas.
func (n *nodeDirectory) list(ids []uint64) string {
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = n.name(id)
	}
	return strings.Join(names, ",")
}

// nodeIDs matches node IDs such as n3. It also matches whole paths and names with a dot, so that withNames can leave
// /data/n3, n3.yaml and n3.example.org unchanged.
var nodeIDs = regexp.MustCompile(`[\w/-]+\.[a-z][\w./-]*|\bn[1-9][0-9]*\b|\B/\S+`)

var quotedWord = regexp.MustCompile(`"[^"\s]+"`)

// withNames rewrites a message from the cluster, so that it refers to nodes and shards by name instead of by ID. It
// leaves quoted words unchanged, because they may be keys.
func (n *nodeDirectory) withNames(text string) string {
	if at := quotedWord.FindStringIndex(text); at != nil {
		return n.withNames(text[:at[0]]) + text[at[0]:at[1]] + n.withNames(text[at[1]:])
	}
	return n.withShardNames(nodeIDs.ReplaceAllStringFunc(text, func(s string) string {
		id, err := strconv.ParseUint(s[1:], 10, 64)
		if err != nil || s[0] == '/' {
			return s
		}
		return n.name(id)
	}))
}

// parse returns the ID of a node that the user has given by name (db3) or by ID (n3).
func (n *nodeDirectory) parse(text string) (uint64, error) {
	if id, err := parseID(text, "n", "node"); err == nil {
		return id, nil
	}
	records, err := n.records()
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
			names = append(names, n.name(r.NodeId))
		}
	}
	if former != 0 {
		return former, nil
	}
	return 0, usageErrorf("unknown node %q (nodes: %s)", text, strings.Join(names, ", "))
}

// parseAll parses several nodes, and returns all problems at once.
func (n *nodeDirectory) parseAll(texts []string) (ids []uint64, err error) {
	var problems []error
	for _, text := range texts {
		id, err := n.parse(text)
		var usage *usageError
		switch {
		case err != nil && !errors.As(err, &usage):
			return nil, err
		case err == nil && slices.Contains(ids, id):
			err = fmt.Errorf("duplicate node %s", n.name(id))
		}
		problems = append(problems, err)
		ids = append(ids, id)
	}
	return ids, joinUsageErrors(problems...)
}
