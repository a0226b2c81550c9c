package main

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/liveness"
)

func newNodeMatrix(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "matrix",
		Short: "Show the round trips between nodes, and the support on which leases depend",
		Long: `Show which nodes support each other. Support is a node's promise not to replace another node's
leaders. A leader has a lease while the nodes of a majority of its range's replicas support its node. Each row is a
supporting node, and each column a supported one:

  1.2ms  the row's node supports the column's node; the time is their recent round trip
  yes    the row's node gives support, but the column's node did not confirm it: it did not respond, or does not
         receive messages
  no     no support: the row's node receives no messages from the column's node, or the disk of the column's node
         hangs
  ?      neither node responded
  -      the two nodes share no range`,
		Example: `  cairn node matrix
  cairn node matrix -o json | jq '.[] | select(.promised == false)'`,
		Args: cobra.NoArgs,
	}
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		resp, err := cl.Status(ctx, &clusterpb.StatusRequest{})
		if err != nil {
			return err
		}
		if err := out.Rows(supportPairs(resp), supportMatrix(resp, cli.StatusNames(resp))); err != nil || out.JSON {
			return err
		}
		_, err = fmt.Fprintln(out.Writer,
			"\nEach cell shows whether the row's node supports the column's node; "+
				"a time is their round trip. See --help.")
		return err
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

// supportPair is the support of one node for another. Scripts rely on its JSON: fields may only be added.
type supportPair struct {
	Supporter  uint64 `json:"supporter"`
	Requester  uint64 `json:"requester"`
	Promised   *bool  `json:"promised"`    // according to the supporter; null if it did not respond
	LeftMicros *int64 `json:"left_micros"` // according to the requester; null if it did not respond

	RoundTripMicros int64 `json:"round_trip_micros"` // 0 if unknown
}

// supportPairs returns the pairs of nodes that share a range and of which at least one responded.
func supportPairs(s *clusterpb.StatusResponse) []supportPair {
	type key struct{ supporter, requester uint64 }
	indexOf := map[key]int{}
	out := []supportPair{}
	find := func(supporter, requester uint64) *supportPair {
		k := key{supporter, requester}
		i, ok := indexOf[k]
		if !ok {
			i = len(out)
			indexOf[k] = i
			out = append(out, supportPair{Supporter: supporter, Requester: requester})
		}
		return &out[i]
	}
	for _, n := range s.Nodes {
		for _, e := range n.Supports {
			find(n.Node.NodeId, e.Node).Promised = &e.Promised
			find(e.Node, n.Node.NodeId).LeftMicros = &e.LeftMicros
			find(e.Node, n.Node.NodeId).RoundTripMicros = e.RoundTripMicros
		}
	}
	return out
}

// supportMatrix returns the pairs as a table, with supporters in rows and supported nodes in columns. It omits removed
// nodes, because a replacement may have the same name.
func supportMatrix(s *clusterpb.StatusResponse, names *cli.Directory) [][]string {
	pairs := map[[2]uint64]supportPair{}
	for _, p := range supportPairs(s) {
		pairs[[2]uint64{p.Supporter, p.Requester}] = p
	}
	nodes := slices.DeleteFunc(slices.Clone(s.Nodes), func(n *clusterpb.NodeEntry) bool {
		return liveness.IsFinal(n.Node.State)
	})
	rows := [][]string{{"SUPPORTER"}}
	for _, n := range nodes {
		rows[0] = append(rows[0], names.Name(n.Node.NodeId))
	}
	for _, a := range nodes {
		row := []string{names.Name(a.Node.NodeId)}
		for _, b := range nodes {
			p, ok := pairs[[2]uint64{a.Node.NodeId, b.Node.NodeId}]
			row = append(row, supportCell(p, ok, a == b, a.Reachable || b.Reachable))
		}
		rows = append(rows, row)
	}
	return rows
}

// supportCell returns a cell of the matrix. The help of cairn node matrix explains the values.
func supportCell(p supportPair, reported, sameNode, eitherReachable bool) string {
	switch {
	case sameNode:
		return "-"
	case p.LeftMicros != nil && *p.LeftMicros > 0 && p.RoundTripMicros > 0:
		return fmt.Sprintf("%.1fms", float64(p.RoundTripMicros)/1000)
	case p.LeftMicros != nil && *p.LeftMicros > 0, p.Promised != nil && *p.Promised:
		return "yes"
	case reported:
		return "no"
	case eitherReachable:
		return "-"
	}
	return "?"
}
