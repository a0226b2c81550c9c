package main

import (
	"context"
	"maps"
	"path"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/shard"
)

// replaceCheckTimeout limits the checks before a restore or an upgrade, which may read the schema of a large database.
const replaceCheckTimeout = time.Hour

func newShardRestore(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "restore SHARD (--to-time TIME | --to-lsn LSN | --latest)",
		Short: "Restore a shard from its backups, to a point in time",
		Long: `Restore a shard from its backups and its archived log. Afterwards, the shard lacks all writes after the
target. The former data is set aside on each node.

The copies check the request, and restore beside their present data while the shard serves. When they have reached
the target, Cairn stops the shard and switches to the restored data. Until that switch, a failure or cairn op cancel
leaves the shard with its present data.

The shard needs neither a leader nor a usable copy, but a majority of its nodes must run. To restore into a new group
or cluster, create the group first.`,
		Example: `  cairn shard restore pg/0 --to-time 2026-03-01T14:05:00Z --dry-run
  cairn shard restore pg/0 --to-time '2026-03-01 15:05:00+01' --wait
  cairn shard restore pg/0 --latest --wait`,
	}
	toTime := c.Flags().String("to-time", "", "keep the commits up to this `TIME`, which must include its time zone")
	toLSN := c.Flags().String("to-lsn", "", "keep the log up to this `LSN`")
	latest := c.Flags().Bool("latest", false, "keep everything that the archive has")
	return asReplacement(c, e, shard.Restore, func() (options map[string]string, err error) {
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
	return asReplacement(c, e, shard.Upgrade, func() (map[string]string, error) {
		if !path.IsAbs(*dir) {
			return nil, cli.UsageErrorf("--bin-dir must be an absolute path, such as /usr/lib/postgresql/18/bin")
		}
		return map[string]string{"bin-dir": *dir}, nil
	})
}

// asReplacement makes a command start a restore or an upgrade. parseFlags returns the options from its own flags.
func asReplacement(
	c *cobra.Command, e cli.Env, kind shard.ReplacementKind, parseFlags func() (map[string]string, error),
) *cobra.Command {
	c.Args = cobra.ExactArgs(1)
	cli.CompleteArgs(c, e, listShards)
	extra := c.Flags().StringToString("option", map[string]string{}, "pass `KEY=VALUE` to the storage (repeatable)")
	w := addWaitFlags(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) (err error) {
		req := &clusterpb.ReplaceShardDataRequest{Kind: string(kind), Options: *extra, DryRun: *w.dryRun}
		req.Group, req.Shard, err = findShard(ctx, cl, args[0])
		if err != nil {
			return err
		}
		options, err := parseFlags()
		if err != nil {
			return err
		}
		maps.Copy(req.Options, options)
		checking, cancel := context.WithTimeout(ctx, replaceCheckTimeout)
		defer cancel()
		resp, err := cl.ReplaceShardData(checking, req)
		if err != nil {
			return err
		}
		return w.follow(ctx, e, cl,
			&clusterpb.StartOperationResponse{Operation: resp.Operation, Steps: resp.Steps}, out)
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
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
