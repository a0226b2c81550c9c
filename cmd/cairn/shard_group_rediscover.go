package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

func newShardGroupRediscover(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "rediscover NAME",
		Short: "Find the surviving copies of a restored group, and serve from them",
		Long: `Find the copies that have survived the loss of all stores, and use them. The shards may have moved,
split and failed over since the snapshot: the databases report what they hold, and the newest copy leads. Data
that the new leader lacks is set aside, and nothing is deleted.

First let all machines of the group join the restored cluster, also those that were added after the snapshot.
The command refuses to continue while a machine that the snapshot knows is absent, or while a shard has too few
copies to be sure of all acknowledged writes. If it is interrupted, run it again.`,
		Example: `  cairn shard-group rediscover pg --dry-run
  cairn shard-group rediscover pg --wait
  cairn shard-group rediscover pg --without db3 --wait`,
		Args: cobra.ExactArgs(1),
	}
	without := c.Flags().StringSlice("without", nil, "do not wait for the machines with these `NAMES`")
	acceptLoss := c.Flags().Bool("accept-data-loss", false,
		"continue with too few copies; a shard without any copy starts empty")
	wait := c.Flags().Bool("wait", false, "return only when every shard serves clients")
	dry := dryRunFlag(c)
	cli.CompleteArgs(c, e, listShardGroups)
	action := func(ctx context.Context, conn *grpc.ClientConn, args []string, out printer) error {
		plan, err := clusterpb.NewRecoveryClient(conn).Rediscover(ctx, &clusterpb.RediscoverRequest{
			Group:      args[0],
			Without:    *without,
			AcceptLoss: *acceptLoss,
			DryRun:     *dry,
		})
		if err != nil {
			return err
		}
		if err := out.rediscovery(args[0], plan); err != nil {
			return err
		}
		if len(plan.Obstacles) > 0 {
			return fmt.Errorf("it would be refused: %s", strings.Join(plan.Obstacles, "; "))
		}
		if !*wait || *dry {
			return nil
		}
		return newShardWait(e, clusterpb.NewClusterClient(conn), out).Complete(cli.WithoutNotices(ctx), args[0])
	}
	runWithConn(c, e, groupTimeout, action)
	return c
}

// rediscoveryView is the output of cairn shard-group rediscover. Scripts rely on its JSON: fields may only be added.
type rediscoveryView struct {
	Shards    []foundShardView `json:"shards"`
	Outdated  []foundCopyView  `json:"outdated,omitempty"`
	Obstacles []string         `json:"obstacles,omitempty"`
}

type foundShardView struct {
	Shard  string          `json:"shard"`
	Copies []foundCopyView `json:"copies"`
	Doubt  string          `json:"doubt,omitempty"`
}

type foundCopyView struct {
	Shard string `json:"shard"`
	Node  string `json:"node"`
	Whole bool   `json:"whole"`
	Epoch uint64 `json:"epoch"` // the highest that the copy has accepted
}

func (p printer) rediscovery(group string, plan *clusterpb.RediscoverResponse) error {
	toView := func(c *clusterpb.FoundCopy) foundCopyView {
		return foundCopyView{cli.ShardName(group, c.Shard), p.nodes.Name(c.NodeId), c.Whole, c.Accepted}
	}
	v := rediscoveryView{Obstacles: plan.Obstacles}
	rows := [][]string{{"SHARD", "COPIES", "NOTE"}}
	for _, s := range plan.Shards {
		found := foundShardView{Shard: cli.ShardName(group, s.Shard.Id), Doubt: s.Doubt}
		var copies []string
		for _, c := range s.Copies {
			found.Copies = append(found.Copies, toView(c))
			copies = append(copies, toView(c).String())
		}
		v.Shards = append(v.Shards, found)
		rows = append(rows, []string{found.Shard, orDash(strings.Join(copies, ", ")), orDash(s.Doubt)})
	}
	for _, c := range plan.Outdated {
		old := toView(c)
		v.Outdated = append(v.Outdated, old)
		note := "this shard has ended, and its copy is kept"
		if slices.ContainsFunc(plan.Shards, func(s *clusterpb.FoundShard) bool {
			return s.Shard.Id == c.Shard && s.Shard.Lineage != c.Lineage
		}) {
			note = "a restore or an upgrade has replaced this data, which is kept"
		}
		rows = append(rows, []string{old.Shard, old.String(), note})
	}
	return p.Rows(v, rows)
}

func (c foundCopyView) String() string {
	if !c.Whole {
		return c.Node + " (incomplete)"
	}
	return fmt.Sprintf("%s (epoch %d)", c.Node, c.Epoch)
}
