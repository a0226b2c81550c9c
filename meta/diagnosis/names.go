package diagnosis

import (
	"cmp"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Names translates the IDs that the cluster uses into the names that people use.
type Names struct {
	// Node returns the name of a node, or its ID as in "n3" if the name is unknown.
	Node func(id uint64) string
	// Shard returns the shard that a range stands for. The group is empty if the range is not known to be a shard.
	Shard func(rangeID uint64) (group string, number uint32)
}

var (
	// nodeIDs matches node IDs such as n3. It also matches whole paths and names with a dot, so that Expand can leave
	// /data/n3, n3.yaml and n3.example.org unchanged.
	nodeIDs = regexp.MustCompile(`[\w/-]+\.[a-z][\w./-]*|\bn[1-9][0-9]*\b|\B/\S+`)
	// rangeIDs matches a range ID in a text from a node. It includes the surrounding words that must change if the
	// range is a shard, as in "range why r212" or "r212 of orders".
	rangeIDs   = regexp.MustCompile(`\b(range (?:why |show )?)?r([1-9][0-9]{2,})\b( of [a-z][a-z0-9_-]*)?`)
	quotedWord = regexp.MustCompile(`"[^"\s]+"`)
)

// List returns the names of nodes, separated by commas.
func (n Names) List(ids []uint64) string {
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = n.Node(id)
	}
	return strings.Join(names, ",")
}

// Expand rewrites a message from the cluster, so that it refers to nodes and shards by name instead of by ID. It
// leaves quoted words unchanged, because they may be keys.
//
// This is the one place that looks into the text of a message. It is needed because the cores know no names, and
// because stored operations and events contain their texts. The result is only displayed: no decision depends on it.
func (n Names) Expand(text string) string {
	if at := quotedWord.FindStringIndex(text); at != nil {
		return n.Expand(text[:at[0]]) + text[at[0]:at[1]] + n.Expand(text[at[1]:])
	}
	return rangeIDs.ReplaceAllStringFunc(nodeIDs.ReplaceAllStringFunc(text, n.expandNode), n.expandRange)
}

func (n Names) expandNode(match string) string {
	id, err := strconv.ParseUint(match[1:], 10, 64)
	if err != nil || match[0] == '/' {
		return match
	}
	return n.Node(id)
}

// expandRange refers to a shard by name (orders/112) instead of by range ID (r212).
func (n Names) expandRange(match string) string {
	m := rangeIDs.FindStringSubmatch(match)
	id, _ := strconv.ParseUint(m[2], 10, 64) // after an overflow it matches no group
	group, number := n.Shard(id)
	if group == "" {
		return match
	}
	return strings.Replace(m[1], "range", "shard", 1) + shardName(group, number) +
		strings.TrimSuffix(m[3], " of "+group)
}

func namesOf(cluster *Cluster) Names {
	nodes := map[uint64]string{}
	for _, n := range cluster.Status.Nodes {
		nodes[n.Node.NodeId] = n.Node.Name
	}
	return Names{
		Node: func(id uint64) string { return cmp.Or(nodes[id], base.NodeID(id).String()) },
		Shard: func(rangeID uint64) (string, uint32) {
			for _, d := range cluster.Records.Ranges {
				if d.RangeId == rangeID && d.Shard != nil {
					return d.Shard.Group, desc.ShardNumber(d)
				}
			}
			for _, k := range cluster.Records.Keyspaces { // the index is rarely read
				number := rangeID - k.First.GetRangeId()
				if k.First != nil && number < uint64(k.ShardGroup.GetShards()) && !desc.PartitionedGroup(k.ShardGroup) {
					return k.Name, uint32(number)
				}
			}
			return "", 0
		},
	}
}

func shardName(group string, number uint32) string { return fmt.Sprintf("%s/%d", group, number) }
