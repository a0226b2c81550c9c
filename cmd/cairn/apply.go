package main

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/declaration"
)

// exitUnapplied is the exit code of cairn apply --dry-run if the cluster differs from the declaration.
const exitUnapplied = 3

const applyHelp = `Make the cluster match a declaration:

  version: 1
  groups:
    pg:
      storage: postgres
      policy: {replicas: 3, full_backups: 0 2 * * SUN}
      settings: {tls: on, sizing: auto, parameters: {max_connections: 200}}
      objects:
        roles: {shop: {password: "${secret:shop}"}}
        databases: {shop: {owner: shop, extensions: [pg_trgm]}}

The command checks the whole file, and prints each difference with its cost. It then sets the policies, rolls out the
settings, creates the groups and declares their objects, and waits for each step. If it is interrupted, run it again.

Omitting something removes nothing. null resets a key, and absent: true removes an object.`

func newApply(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "apply",
		Short: "Make the cluster match a declaration",
		Long:  applyHelp,
		Example: `  cairn apply -f cluster.yaml --dry-run
  cairn apply -f cluster.yaml
  cairn apply -f cluster.yaml --at 03:00`,
		Args: cobra.NoArgs,
	}
	cli.DescribeExit(c, cli.ExitUsage, "The command line or the declaration is invalid, and nothing was done.")
	cli.DescribeExit(c, exitUnapplied, "With --dry-run: the cluster differs from the declaration.")
	cli.DescribeExit(c, exitUnsuccessful, "A rollout has failed. The steps before it are done.")
	path := c.Flags().StringP("file", "f", "",
		"read the declaration from `FILE`, or from the standard input if FILE is - (required)")
	_ = c.MarkFlagRequired("file") // the flag was just defined
	confirmed := c.Flags().StringArray("yes-delete-all-of", nil,
		"confirm that the database `NAME`, which is declared absent, may be deleted; can be repeated")
	yes := addYesFlag(c)
	limit := c.Flags().Duration("timeout", 0, "stop after this `DURATION`; a rollout continues (default: no limit)")
	dry, gates := dryRunFlag(c), addGateFlags(c)
	at := addAtFlag(c)
	var file *declaration.File
	var text string
	c.PreRunE = func(c *cobra.Command, _ []string) (err error) {
		text, err = readDocument(c, *path)
		if err == nil {
			file, err = declaration.Parse(*path, text)
		}
		return cli.JoinUsageErrors(cli.Flatten(err)...)
	}
	runWithConn(c, e, cli.WaitTimeout, func(ctx context.Context, conn *grpc.ClientConn, _ []string, out printer) error {
		policy, err := gates.policy()
		if err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(ctx, cmp.Or(*limit, cli.WaitTimeout))
		defer cancel()
		cfg := provisionConfig(ctx, e, conn)
		cfg.Gates, cfg.Show = policy, out.changeTable
		options := provision.ApplyOptions{
			DryRun:      *dry || !at.IsZero(),
			Later:       !at.IsZero(),
			DeleteAllOf: *confirmed,
			MayWeaken:   *yes,
		}
		changes, err := provision.New(cfg).Apply(cli.WithoutNotices(ctx), file, options)
		if err != nil {
			return withExitCode(err)
		}
		if !at.IsZero() {
			task := &metapb.Scheduled{Task: &metapb.Scheduled_Apply{Apply: &metapb.ScheduledApply{
				File:        filepath.Base(*path),
				Text:        text,
				Author:      cfg.Author,
				Gates:       policy,
				DeleteAllOf: *confirmed,
				MayWeaken:   *yes,
			}}}
			return at.schedule(ctx, e, clusterpb.NewClusterClient(conn), task, *dry, out)
		}
		if err := out.applied(changes, *dry); err != nil || !*dry || len(changes) == 0 {
			return err
		}
		return cli.ExitErrorf(exitUnapplied, "dry run: the cluster differs from %s", *path)
	})
	return c
}

// provisionConfig lets the package provision print its progress and its changes to the standard error. That package
// says itself what it waits for, so call it with cli.WithoutNotices.
func provisionConfig(ctx context.Context, e cli.Env, conn *grpc.ClientConn) provision.Config {
	cluster := clusterpb.NewClusterClient(conn)
	return provision.Config{
		Conn:   conn,
		Author: author(),
		Names:  func(text string) string { return cli.FetchDirectory(ctx, cluster).WithNames(text) }, // nodes may join
		Report: func(line string) { fmt.Fprintln(e.Err, line) },
		Show:   printer{Output: cli.Output{Writer: e.Err}}.changeTable,
	}
}

// changeTable prints differences, unless the output is JSON.
func (p printer) changeTable(changes []provision.Change) error {
	if p.JSON || len(changes) == 0 {
		return nil
	}
	rows := [][]string{{"KEY", "FROM", "TO", "COST"}}
	for _, c := range changes {
		key := strings.TrimPrefix(c.Path, "groups.")
		rows = append(rows, []string{key, orDash(c.Old), orDash(c.New), orDash(c.Cost)})
	}
	return p.Rows(nil, rows)
}

func (p printer) applied(changes []provision.Change, dry bool) error {
	changes = append([]provision.Change{}, changes...) // JSON has [] instead of null
	view := map[string]any{"changed": len(changes) > 0, "changes": changes, "dry_run": dry}
	switch {
	case len(changes) == 0:
		return p.Value(view, "no change\n")
	case dry:
		return p.Value(view, "")
	}
	return p.Value(view, "applied %s\n", cli.Plural(len(changes), "change", "changes"))
}
