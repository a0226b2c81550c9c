package cluster

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
)

// BuiltinRanges is the number of ranges of a new Cairn cluster. The last one holds the default keyspace.
const BuiltinRanges = 4

// Cairn is the System of a Cairn binary.
type Cairn struct{ Binary string }

// Status is a part of the output of "cairn status --ranges".
type Status struct {
	Nodes []struct {
		ID        uint64
		Name      string
		Reachable bool
	}
	Ranges []RangeStatus
}

// RangeStatus is a range in a Status.
type RangeStatus struct {
	Keyspace string
	Replicas []struct {
		Node uint64
		Role string
	}
}

// Voters returns the IDs of the nodes that have a voter of the range.
func (r RangeStatus) Voters() (nodes []uint64) {
	for _, replica := range r.Replicas {
		if replica.Role == "voter" {
			nodes = append(nodes, replica.Node)
		}
	}
	return nodes
}

// CLI runs a command against the first node of a Cairn cluster. It decodes the output into result, unless that is nil.
func (c *Cluster) CLI(ctx context.Context, result any, args ...string) error {
	host := c.Nodes[0].Client.Advertised
	output, err := Output(ctx, c.System.(Cairn).Binary, append(args, "--host", host, "-o", "json")...)
	if err != nil || result == nil {
		return err
	}
	return json.Unmarshal(output, result)
}

// Admin returns a client for the administrative API of a Cairn node.
func (n *Node) Admin() clusterpb.ClusterClient { return clusterpb.NewClusterClient(n.Conn) }

// Metrics returns the metrics of a Cairn node's store.
func (n *Node) Metrics(ctx context.Context) (*clusterpb.StoreMetrics, error) {
	status, err := n.Admin().NodeStatus(ctx, &clusterpb.NodeStatusRequest{})
	if err == nil && status.Store == nil {
		return nil, fmt.Errorf("%s has not joined a cluster yet", n.Name)
	}
	return status.GetStore(), err
}

// Leads reports whether a Cairn node leads a range.
func (n *Node) Leads(ctx context.Context, rangeID uint64) (bool, error) {
	status, err := n.Admin().NodeStatus(ctx, &clusterpb.NodeStatusRequest{Ranges: true, RangeId: rangeID})
	return len(status.GetReplicas()) == 1 && status.Replicas[0].Leader, err
}

func (s Cairn) command(c *Cluster, node *Node) []string {
	args := []string{
		s.Binary, "start",
		"--name", node.Name,
		"--store", node.store(),
		"--listen", node.Client.Listen,
		"--advertise", node.Client.Advertised,
		"--join", strings.Join(c.Endpoints(), ","),
	}
	if slices.Contains(c.founders, node) {
		args = append(args, "--bootstrap-expect", strconv.Itoa(len(c.founders)))
	}
	if node.Machine != nil {
		args = append(args, "--insecure")
	}
	if c.Profile {
		args = append(args, "--pprof", node.Peer.Listen)
	}
	return args
}

// prepare waits for all voters, because a new range has a single replica, and would sync less often than etcd.
func (Cairn) prepare(ctx context.Context, c *Cluster) error {
	var status Status
	if err := c.CLI(ctx, &status, "status", "--ranges"); err != nil {
		return err
	}
	if !status.fullyReplicated() {
		return fmt.Errorf("got ranges %v, want %d voters in each", status.Ranges, Size)
	}
	return nil
}

func (s Status) fullyReplicated() bool {
	lacksVoters := func(r RangeStatus) bool { return len(r.Voters()) < Size }
	return len(s.Ranges) > 0 && !slices.ContainsFunc(s.Ranges, lacksVoters)
}

func (Cairn) isLeader(ctx context.Context, node *Node) (bool, error) {
	return node.Leads(ctx, BuiltinRanges)
}

func (Cairn) syncs(ctx context.Context, node *Node) (float64, error) {
	metrics, err := node.Metrics(ctx)
	return float64(metrics.GetSyncs()), err
}

func (Cairn) profileAddress(node *Node) string { return node.Peer.Listen }
