package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
)

// shownForecasts is the maximum number of unavailable or blocked ranges that cairn what-if prints as text.
const shownForecasts = 20

// whatIfView is the output of cairn what-if. Scripts rely on its JSON: fields may only be added.
type whatIfView struct {
	Unavailable uint64 `json:"unavailable"`
	Blocked     uint64 `json:"blocked"`
	Moves       uint64 `json:"moves"`
	Bytes       uint64 `json:"bytes"`
	Incomplete  bool   `json:"incomplete"`
	// Weakened has a sentence for each promise that the assumptions would weaken.
	Weakened []string            `json:"weakened"`
	Nodes    []nodeForecastView  `json:"nodes"`
	Ranges   []rangeForecastView `json:"ranges"`
}

type nodeForecastView struct {
	Node     uint64    `json:"node"`
	Replicas [2]uint64 `json:"replicas"` // before and after
	Leaders  [2]uint64 `json:"leaders"`
}

type rangeForecastView struct {
	Range       uint64   `json:"range"`
	Keyspace    string   `json:"keyspace"`
	Shard       *uint32  `json:"shard,omitempty"`
	Adds        []uint64 `json:"adds,omitempty"`
	Removes     []uint64 `json:"removes,omitempty"`
	Leader      uint64   `json:"leader"`
	Unavailable bool     `json:"unavailable"`
	Blocked     string   `json:"blocked"`
}

func newWhatIf(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "what-if [NAME] [KEY=VALUE…]",
		Short: "Show what the planner would do if nodes left or a placement changed",
		Long: `Run the planner on a copy of the cluster until it has nothing left to do, and show the result. The real
cluster does not change. If you give several flags and policies, the planner assumes all of them together. KEY
is a policy on placement, such as replicas or witnesses, as in cairn policy set. It applies to the cluster, or to the
keyspace, shard group or shard NAME.`,
		Example: `  cairn what-if --stop n3
  cairn what-if --decommission n5 --shard orders/112 constraints=+dedicated:2
  cairn what-if orders replicas=5 -o json | jq .moves`,
		ValidArgsFunction: completePolicyKeys,
	}
	scope := addPolicyScope(c, e, "apply the KEY=VALUE arguments to")
	stop := c.Flags().StringSlice("stop", nil, "assume that these `NODES` stop and do not return")
	drain := c.Flags().StringSlice("drain", nil, "assume that these `NODES` are drained")
	decommission := c.Flags().StringSlice("decommission", nil, "assume that these `NODES` are decommissioned")
	for _, flag := range []string{"stop", "drain", "decommission"} {
		cli.CompleteFlag(c, flag, cli.Completer(e, listNodes))
	}
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		args, err := scope.takeArgument(args)
		if err != nil {
			return err
		}
		if len(args) == 0 && scope.name() != "" {
			return cli.UsageErrorf("nothing to assume for %s: add KEY=VALUE", scope.name())
		}
		req := new(clusterpb.WhatIfRequest)
		var problems [3]error
		req.Stopped, problems[0] = out.nodes.ParseAll(*stop)
		req.Drained, problems[1] = out.nodes.ParseAll(*drain)
		req.Decommissioned, problems[2] = out.nodes.ParseAll(*decommission)
		if err := cli.JoinUsageErrors(problems[:]...); err != nil {
			return err
		}
		if slices.ContainsFunc(args, func(a string) bool { return strings.HasPrefix(a, "failover_after=") }) {
			return cli.JoinUsageErrors(errors.New("failover_after cannot be assumed: it does not affect placement"))
		}
		if len(args) > 0 {
			before, change, err := scope.buildChange(ctx, cl, args)
			if err != nil {
				return err
			}
			empty := &metapb.ClusterPolicy{}
			if !proto.Equal(cmp.Or(before.Cluster, empty), cmp.Or(change.Policy.Cluster, empty)) {
				return cli.UsageErrorf(
					"only keys on placement, such as replicas, constraints and leaders, can be assumed")
			}
			req.Keyspace, req.Shard = change.Keyspace, change.Shard
			req.Placement = cmp.Or(change.Policy.Placement, &metapb.PlacementPolicy{})
		}
		resp, err := cl.WhatIf(ctx, req)
		if err != nil {
			return err
		}
		return out.forecast(resp)
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

func (p printer) forecast(resp *clusterpb.WhatIfResponse) error {
	v := whatIfView{
		Unavailable: resp.Unavailable,
		Blocked:     resp.Blocked,
		Moves:       resp.Moves,
		Bytes:       resp.Bytes,
		Incomplete:  resp.Incomplete,
		Ranges:      []rangeForecastView{},
	}
	rows := [][]string{{"NODE", "REPLICAS", "LEADERS"}}
	for _, n := range resp.Nodes {
		v.Nodes = append(v.Nodes, nodeForecastView{
			n.NodeId,
			[2]uint64{n.ReplicasBefore, n.ReplicasAfter},
			[2]uint64{n.LeadersBefore, n.LeadersAfter},
		})
		rows = append(rows, []string{
			p.nodes.Name(n.NodeId),
			fmt.Sprint(n.ReplicasBefore, " -> ", n.ReplicasAfter),
			fmt.Sprint(n.LeadersBefore, " -> ", n.LeadersAfter),
		})
	}
	var b strings.Builder
	fmt.Fprintf(&b, "\n%s would be copied (%s); %s would be unavailable, and %d would be blocked\n",
		cli.Plural(int(v.Moves), "replica", "replicas"), base.FormatBytes(v.Bytes),
		cli.Plural(int(v.Unavailable), "range", "ranges"), v.Blocked)
	v.Weakened = []string{}
	for _, w := range resp.Weakened {
		v.Weakened = append(v.Weakened, w.What)
		fmt.Fprintf(&b, "Weaker promise: %s\n", w.What)
	}
	for i, r := range resp.Ranges { // ranges with a problem come first
		v.Ranges = append(v.Ranges, rangeForecastView{
			r.RangeId, r.Keyspace, r.Shard, r.Adds, r.Removes, r.Leader, r.Unavailable, r.Blocked,
		})
		name, problem := fmt.Sprintf("r%d of %s", r.RangeId, r.Keyspace), r.Blocked
		if r.Shard != nil {
			name = cli.ShardName(r.Keyspace, *r.Shard)
		}
		if r.Unavailable {
			problem = cmp.Or(problem, "no quorum")
		}
		if problem != "" && i < shownForecasts {
			fmt.Fprintf(&b, "  %s: %s\n", name, p.nodes.WithNames(problem))
		}
	}
	if v.Unavailable+v.Blocked > shownForecasts {
		b.WriteString("  list the others with -o json\n")
	}
	if v.Incomplete {
		b.WriteString("warning: the planner ran out of time, and would make further changes\n")
	}
	if err := p.Rows(v, rows); err != nil || p.JSON {
		return err
	}
	return p.Value(nil, "%s", &b)
}
