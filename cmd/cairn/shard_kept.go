package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/shardstatus"
	"github.com/cairndb/cairn/meta/desc"
)

// keptView is the output for data that was set aside. Scripts rely on its JSON: fields may only be added.
type keptView struct {
	Node     uint64 `json:"node"`
	Name     string `json:"name"` // GROUP/NAME
	Shard    string `json:"shard"`
	Bytes    uint64 `json:"bytes"`
	Since    string `json:"since"`
	Location string `json:"location"`
}

func newShardKept(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "kept",
		Short: "List and delete the data that was set aside",
		Long: `List and delete the data that was set aside. A recovery, a restore, a rebuild and an asynchronous
failover keep the data that they replace, because it may have writes that exist nowhere else. Only you delete it.`,
	}
	c.AddCommand(newShardKeptLs(e), newShardKeptRm(e))
	return c
}

func newShardKeptLs(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use: "ls [GROUP]", Aliases: []string{"list"},
		Short: "List the data that was set aside",
		Long: `List the data that was set aside, on all nodes. It includes data of groups that were dropped. If a node
or its database does not answer, the command prints what the others keep, and then fails.`,
		Example: `  cairn shard kept ls
  cairn shard kept ls pg -o json | jq 'map(.bytes) | add'`,
		Args: cobra.MaximumNArgs(1),
	}
	cli.CompleteArgs(c, e, listShardGroups)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		resp, err := cl.ListKept(ctx, &clusterpb.ListKeptRequest{Group: strings.Join(args, "")})
		if err != nil {
			return err
		}
		views, rows := []keptView{}, [][]string{{"NODE", "NAME", "SHARD", "SIZE", "SINCE", "LOCATION"}}
		for _, k := range resp.Kept {
			v := toKeptView(k)
			views = append(views, v)
			rows = append(rows, []string{
				out.nodes.Name(v.Node), v.Name, v.Shard, base.FormatBytes(v.Bytes), v.Since, v.Location,
			})
		}
		if err := out.Rows(views, rows); err != nil || len(resp.Unlisted) == 0 {
			return err
		}
		var reasons []string
		for _, node := range slices.Sorted(maps.Keys(resp.Unlisted)) {
			reasons = append(reasons, out.nodes.Name(node)+": "+resp.Unlisted[node])
		}
		return errors.New("the list is incomplete: " + strings.Join(reasons, "; "))
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

func newShardKeptRm(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "rm NAME",
		Short: "Delete data that was set aside",
		Long: `Delete data that was set aside. It may be the last copy of writes that were acknowledged, and this
cannot be undone. cairn shard kept ls prints the names.`,
		Example: `  cairn shard kept rm pg/0-data-1772374800 --node db1 --dry-run
  cairn shard kept rm pg/0-data-1772374800 --node db1`,
		Args: cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listKept)
	node := addNodeFlag(c, e, "the `NODE` that keeps the data (required)")
	dry := dryRunFlag(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) (err error) {
		req := &clusterpb.DeleteKeptRequest{DryRun: *dry}
		var ok bool
		req.Group, req.Name, ok = strings.Cut(args[0], "/")
		if !ok {
			return cli.UsageErrorf("invalid name %q: want one that cairn shard kept ls prints", args[0])
		}
		req.NodeId, err = out.nodes.Parse(*node)
		if err != nil {
			return err
		}
		resp, err := cl.DeleteKept(ctx, req)
		if err != nil {
			return err
		}
		v, verb := toKeptView(resp.Deleted), "deleted"
		if *dry {
			verb = "would delete"
		}
		return out.Value(v, "%s %s on %s (%s)\n", verb, v.Location, out.nodes.Name(v.Node), base.FormatBytes(v.Bytes))
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

func newShardRebuild(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "rebuild SHARD",
		Short: "Replace a damaged copy by a new copy of the leader",
		Long: `Replace a damaged copy by a new copy of the leader. The node sets its present data aside, so it
needs disk space for both. Delete that data with cairn shard kept rm.

The shard must have a leader on another node. The command is refused if writes would have to wait for the new copy,
or if the leader is known to be damaged and this copy is not.`,
		Example: `  cairn shard rebuild pg/0 --node db3 --dry-run
  cairn shard rebuild pg/0 --node db3 --wait`,
		Args: cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listShards)
	node := addNodeFlag(c, e, "the `NODE` whose copy is replaced (required)")
	dry := dryRunFlag(c)
	wait := c.Flags().Bool("wait", false, "wait until the new copy has caught up, and show its progress")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) (err error) {
		req := &clusterpb.RebuildCopyRequest{DryRun: *dry}
		req.NodeId, err = out.nodes.Parse(*node)
		if err != nil {
			return err
		}
		req.Group, req.Shard, err = findShard(ctx, cl, args[0])
		if err != nil {
			return err
		}
		if _, err := cl.RebuildCopy(ctx, req); err != nil {
			return err
		}
		state := "is being rebuilt"
		if *dry {
			state = "would be rebuilt"
		} else if *wait {
			if err := newShardWait(e, cl, out).awaitCopy(c.Context(), req); err != nil {
				return err
			}
			state = "has been rebuilt"
		}
		name := cli.ShardName(req.Group, req.Shard)
		view := map[string]any{"shard": name, "node": req.NodeId, "dry_run": *dry}
		return out.Value(view, "the copy of %s on %s %s\n", name, out.nodes.Name(req.NodeId), state)
	}
	runWithClient(c, e, setAsideTimeout, action)
	return c
}

// setAsideTimeout is longer than a node waits for its database to set a copy aside.
const setAsideTimeout = 6 * time.Minute

// awaitCopy waits until a copy that was just set aside is whole again, and has caught up.
func (w *shardWait) awaitCopy(ctx context.Context, rebuilt *clusterpb.RebuildCopyRequest) error {
	req := &clusterpb.ListShardsRequest{Group: rebuilt.Group, First: rebuilt.Shard, Limit: 1}
	return w.Until(cli.WithoutNotices(ctx), req, func(resp *clusterpb.ListShardsResponse) (string, bool) {
		st := resp.Shards[0]
		r, own := desc.ReplicaOn(st.Descriptor_, base.NodeID(rebuilt.NodeId)), shardstatus.CopyOn(st, rebuilt.NodeId)
		if r == nil { // the copy has moved, so its replacement has caught up
			return "no node reports a copy", st.Descriptor_ != nil
		}
		hasCaughtUp := shardstatus.StateOf(st, r) == shardstatus.CaughtUp
		isReady := own.GetWhole() && (own.Serves || hasCaughtUp && !desc.OutOfSync(st.Descriptor_, r))
		copying := fmt.Sprintf("n%d is copying the leader", rebuilt.NodeId)
		return cmp.Or(shardstatus.WhyNotReady(st), copying), isReady
	})
}

func addNodeFlag(c *cobra.Command, e cli.Env, usage string) *string {
	node := c.Flags().String("node", "", usage)
	_ = c.MarkFlagRequired("node") // the flag was just defined
	cli.CompleteFlag(c, "node", cli.Completer(e, listNodes))
	return node
}

func toKeptView(k *clusterpb.Kept) keptView {
	return keptView{
		Node:     k.NodeId,
		Name:     k.Group + "/" + k.Data.GetName(),
		Shard:    cli.ShardName(k.Group, k.Data.GetShard()),
		Bytes:    k.Data.GetBytes(),
		Since:    timeString(k.Data.GetSinceUnixMicros()),
		Location: k.Data.GetLocation(),
	}
}

func listKept(ctx context.Context, cl clusterpb.ClusterClient) (names []string, _ error) {
	resp, err := cl.ListKept(ctx, &clusterpb.ListKeptRequest{})
	for _, k := range resp.GetKept() {
		names = append(names, toKeptView(k).Name)
	}
	return names, err
}
