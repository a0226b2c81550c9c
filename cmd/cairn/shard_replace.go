package main

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/shard"
)

// replaceCheckTimeout limits the checks before a restore or an upgrade, which may read the schema of a large database.
const replaceCheckTimeout = time.Hour

// replacer is one run of cairn shard restore or cairn shard upgrade.
type replacer struct {
	env     cli.Env
	client  clusterpb.ClusterClient
	out     printer
	shards  shardSet
	kind    shard.ReplacementKind
	options map[string]string
}

// restoredShardView is a shard in the restore of a group. Scripts rely on its JSON: fields may only be added.
type restoredShardView struct {
	Shard     string `json:"shard"`
	Operation uint64 `json:"operation,omitempty"`
	State     string `json:"state"` // planned, or that of the operation
	Detail    string `json:"detail"`
}

func newShardRestore(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "restore (SHARD | GROUP) (--to-time TIME | --to-lsn LSN | --latest)",
		Short: "Restore a shard or a group from its backups, to a point in time",
		Long: `Restore a shard from its backups and its archived log. Afterwards, the shard lacks all writes after the
target. The former data is set aside on each node.

The copies check the request, and restore beside their present data while the shard serves. When they have reached
the target, Cairn stops the shard and switches to the restored data. Until that switch, a failure or cairn op cancel
leaves the shard with its present data.

The shard needs neither a leader nor a usable copy, but a majority of its nodes must run. To restore into a new group
or cluster, create the group first.

With a GROUP, the command checks the request for all shards, and changes none if one refuses. It then restores one
shard after the other, and stops at the first that fails, so it needs --wait. --timeout applies to each shard. Each
shard has its own backups, so the shards may return to different points in time. After an interruption, repeat the
command, which restores all shards again, or continue with --from-shard.`,
		Example: `  cairn shard restore pg/0 --to-time 2026-03-01T14:05:00Z --dry-run
  cairn shard restore pg/0 --to-time '2026-03-01 15:05:00+01' --wait
  cairn shard restore pg/0 --latest --wait
  cairn shard restore valkey --latest --wait
  cairn shard restore valkey --latest --wait --from-shard 7`,
	}
	toTime := c.Flags().String("to-time", "", "keep the commits up to this `TIME`, which must include its time zone")
	toLSN := c.Flags().String("to-lsn", "", "keep the log up to this `LSN`")
	latest := c.Flags().Bool("latest", false, "keep everything that the archive has")
	from := c.Flags().Uint32("from-shard", 0, "with a GROUP, leave the shards below `N` as they are")
	cli.CompleteArgs(c, e, listShardsAndGroups)
	find := func(ctx context.Context, cl clusterpb.ClusterClient, text string) (shardSet, error) {
		shards, err := findShards(ctx, cl, text)
		if err != nil {
			return shards, err
		}
		if *toLSN != "" && !shards.isSingle() {
			return shards, cli.UsageErrorf("--to-lsn: each shard has its own log: name a shard, or use --to-time")
		}
		first := slices.Index(shards.ids, *from)
		if c.Flags().Changed("from-shard") && (first < 0 || shards.isSingle()) {
			return shards, cli.UsageErrorf("--from-shard needs a GROUP with several shards, one of which is %d", *from)
		}
		shards.ids = shards.ids[max(first, 0):]
		return shards, nil
	}
	return asReplacement(c, e, shard.Restore, find, func() (options map[string]string, err error) {
		options = map[string]string{}
		if *toTime != "" {
			options["to-time"], err = parseTargetTime(*toTime)
		}
		if *toLSN != "" {
			options["to-lsn"] = *toLSN
		}
		if *latest {
			options["latest"] = "true"
		}
		if len(options) != 1 {
			return nil, cli.UsageErrorf("give exactly one of --to-time, --to-lsn and --latest")
		}
		return options, err
	})
}

func newShardUpgrade(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "upgrade SHARD --bin-dir DIR",
		Short: "Upgrade a shard to a new major version of its database",
		Long: `Upgrade the data of a shard to a new major version of its database. No commit is lost. Install that
version on all nodes with a copy first. To upgrade Cairn itself, see cairn upgrade.

The copies check the request while the shard serves. Cairn then stops the shard, lets all copies convert their data,
and switches to the new version. Until that switch, a failure or cairn op cancel returns to the old version. The way
back ends with the switch, just before the shard accepts its first write.`,
		Example: `  cairn shard upgrade pg/0 --bin-dir /usr/lib/postgresql/18/bin --dry-run
  cairn shard upgrade pg/0 --bin-dir /usr/lib/postgresql/18/bin --wait`,
	}
	dir := c.Flags().String("bin-dir", "", "the `DIR` with the programs of the new version, on the shard's nodes")
	cli.CompleteArgs(c, e, listShards)
	find := func(ctx context.Context, cl clusterpb.ClusterClient, text string) (shardSet, error) {
		group, id, err := findShard(ctx, cl, text)
		return shardSet{group, []uint32{id}}, err
	}
	return asReplacement(c, e, shard.Upgrade, find, func() (map[string]string, error) {
		if !path.IsAbs(*dir) {
			return nil, cli.UsageErrorf("--bin-dir must be an absolute path, such as /usr/lib/postgresql/18/bin")
		}
		return map[string]string{"bin-dir": *dir}, nil
	})
}

// asReplacement makes a command start a restore or an upgrade. find resolves its argument, and parseFlags returns the
// options from its own flags.
func asReplacement(
	c *cobra.Command,
	e cli.Env,
	kind shard.ReplacementKind,
	find func(context.Context, clusterpb.ClusterClient, string) (shardSet, error),
	parseFlags func() (map[string]string, error),
) *cobra.Command {
	c.Args = cobra.ExactArgs(1)
	extra := c.Flags().StringToString("option", map[string]string{}, "pass `KEY=VALUE` to the storage (repeatable)")
	w := addWaitFlags(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		shards, err := find(ctx, cl, args[0])
		if err != nil {
			return err
		}
		options, err := parseFlags()
		if err != nil {
			return err
		}
		r := replacer{env: e, client: cl, out: out, shards: shards, kind: kind, options: *extra}
		maps.Copy(r.options, options)
		if !shards.isSingle() {
			return r.restoreAll(ctx, w)
		}
		resp, err := r.request(ctx, shards.ids[0], *w.dryRun)
		if err != nil {
			return err
		}
		return w.follow(ctx, e, cl,
			&clusterpb.StartOperationResponse{Operation: resp.Operation, Steps: resp.Steps}, out)
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

func (r replacer) request(ctx context.Context, id uint32, dryRun bool) (*clusterpb.ReplaceShardDataResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, replaceCheckTimeout)
	defer cancel()
	return r.client.ReplaceShardData(ctx, &clusterpb.ReplaceShardDataRequest{
		Group:   r.shards.group,
		Shard:   id,
		Kind:    string(r.kind),
		Options: r.options,
		DryRun:  dryRun,
	})
}

// restoreAll restores several shards. They take turns, because each copy checks its free memory and disk as if its
// restore were the only one.
func (r replacer) restoreAll(ctx context.Context, w waitFlags) error {
	if !*w.wait && !*w.dryRun {
		return cli.UsageErrorf("the command restores the %d shards one after the other: add --wait, or --dry-run",
			len(r.shards.ids))
	}
	fmt.Fprintln(r.env.Err, "warning: each shard has its own backups, so the shards may return to different points "+
		"in time, and related keys in different shards may then disagree")
	var plan []restoredShardView
	err := r.shards.each(ctx, r.out.nodes, func(id uint32) error {
		r.shards.reportf(r.env, id, "checking the request")
		resp, err := r.request(ctx, id, true /* dryRun */)
		if err == nil {
			plan = append(plan, r.view(id, "planned", resp.Operation))
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("%w\nno restore was started", err)
	} else if *w.dryRun {
		return r.print(plan)
	}
	views := []restoredShardView{}
	var current uint32
	err = r.shards.each(ctx, r.out.nodes, func(id uint32) error {
		current = id
		op, err := r.restoreOne(ctx, id, *w.limit)
		if op != nil {
			views = append(views, r.view(id, operation.State(op.State), op))
		}
		if err != nil {
			return finalError{err}
		}
		return nil
	})
	if err != nil {
		err = fmt.Errorf("%w\nto continue, repeat the command with --from-shard %d", err, current)
	}
	return cmp.Or(r.print(views), err)
}

// restoreOne restores a shard, or waits for the same restore if that is running. The operation is nil unless it has
// ended.
func (r replacer) restoreOne(ctx context.Context, id uint32, limit time.Duration) (*metapb.Operation, error) {
	r.shards.reportf(r.env, id, "restoring")
	resp, err := r.request(ctx, id, false /* dryRun */)
	if err != nil {
		return nil, err
	}
	return watchOperation(ctx, r.env, r.client, resp.Operation.OpId, limit, r.out)
}

func (r replacer) view(id uint32, state string, op *metapb.Operation) restoredShardView {
	detail := cmp.Or(op.Outcome, strings.Join(op.Replacement.GetNotes(), " "))
	return restoredShardView{r.shards.name(id), op.OpId, state, r.out.nodes.WithNames(detail)}
}

func (r replacer) print(views []restoredShardView) error {
	rows := [][]string{{"SHARD", "STATE", "DETAIL"}}
	for _, v := range views {
		rows = append(rows, []string{v.Shard, v.State, orDash(oneLine(v.Detail))})
	}
	return r.out.Rows(views, rows)
}

// parseTargetTime converts a time to RFC 3339. It also accepts the format that PostgreSQL prints. It never guesses the
// time zone, because a wrong guess would discard hours of writes. Abbreviations such as CST are ambiguous too.
func parseTargetTime(s string) (string, error) {
	for _, clock := range []string{"T15:04:05", " 15:04:05", "T15:04", " 15:04"} {
		for _, zone := range []string{"Z07:00", "Z0700", "Z07", " Z07:00", " Z0700", " Z07", " UTC", " GMT"} {
			if t, err := time.Parse(time.DateOnly+clock+zone, s); err == nil {
				return t.UTC().Format(time.RFC3339Nano), nil
			}
		}
	}
	return "", cli.UsageErrorf(
		"--to-time: invalid time %q: want a date, a time, and the time zone as UTC or an offset, "+
			"such as 2026-03-01T14:05:00Z or '2026-03-01 15:05:00+01'", s)
}
