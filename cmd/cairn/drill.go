package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/shards/drill"
)

// exitUntested is the exit code of cairn drill if a part could not run, and no part has failed.
const exitUntested = 3

const drillHelp = `Show that a shard survives a switchover, and that its backups can be restored. SHARD can be omitted
if the cluster has only one. The drill writes numbered rows to a scratch area, and has two parts:

  switchover  hands the shard to a follower and back while it writes. Requests pause twice, and a database may end its
              sessions. TIME is the longest pause between two writes.
  restore     restores the last backup beside the data of a follower, replays the archive up to the last row, and
              deletes the result. The follower needs room for a second copy. TIME is the duration.

Each part then looks for every acknowledged row. A part is skipped if a copy is behind. cairn status reports a part
that has failed until it passes, and the console shows the last results. The drill ends with this command,
unless --at leaves it with the cluster.`

func newDrill(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "drill [SHARD]",
		Short: "Test a switchover and a restore",
		Long:  drillHelp,
		Example: `  cairn drill
  cairn drill pg/0 --only restore --yes
  cairn drill --at 03:00 --yes`,
		Args: cobra.MaximumNArgs(1),
	}
	cli.CompleteArgs(c, e, listShards)
	cli.DescribeExit(c, exitUntested, "A part could not run, or could not verify its data. No part has failed.")
	cli.DescribeExit(c, exitUnsuccessful, "A part has failed.")
	only := c.Flags().String("only", "", "run only this `PART`: switchover or restore")
	cli.CompleteValues(c, "only", "switchover", "restore")
	yes, dry := c.Flags().BoolP("yes", "y", false, "start without asking"), dryRunFlag(c)
	at := addAtFlag(c)
	d := &drillCommand{env: e, req: &clusterpb.RunDrillRequest{}}
	c.Flags().BoolVar(&d.req.AcceptDataLoss, "accept-data-loss", false,
		"hand over even if that discards data which is not replicated, such as the rows of unlogged tables")
	c.PreRunE = func(c *cobra.Command, _ []string) error {
		parts := map[string]metapb.DrillPart{"switchover": drill.Switchover, "restore": drill.Restore}
		d.req.Only = parts[*only]
		_, isTerminal := terminalOf(c.InOrStdin())
		switch {
		case *only != "" && d.req.Only == metapb.DrillPart_DRILL_PART_UNSPECIFIED:
			return cli.UsageErrorf("--only: unknown part %q (valid: switchover, restore)", *only)
		case !isTerminal && !*yes && !*dry:
			return cli.UsageErrorf("a drill disturbs the database: see its plan with --dry-run, and confirm with --yes")
		}
		return nil
	}
	action := func(ctx context.Context, conn *grpc.ClientConn, args []string, out printer) (err error) {
		d.client = clusterpb.NewDrillsClient(conn)
		d.out = out
		d.req.Group, d.req.Shard, err = findShardOrOnly(ctx, clusterpb.NewClusterClient(conn), args)
		if err == nil && !*yes && !*dry {
			err = d.confirm(ctx, c.InOrStdin())
		}
		if err != nil {
			return err
		}
		results, err := d.call(ctx, *dry || !at.IsZero())
		if err != nil {
			return err
		}
		cannotRun := func(r *metapb.DrillResult) bool { return r.Outcome != drill.Planned }
		if at.IsZero() || slices.ContainsFunc(results, cannotRun) {
			return d.report(results)
		}
		task := &metapb.Scheduled{Task: &metapb.Scheduled_Drill{Drill: &metapb.ScheduledDrill{
			Group:          d.req.Group,
			Shard:          d.req.Shard,
			Only:           d.req.Only,
			AcceptDataLoss: d.req.AcceptDataLoss,
		}}}
		return at.schedule(ctx, e, clusterpb.NewClusterClient(conn), task, *dry, out)
	}
	runWithConn(c, e, cli.WaitTimeout, action)
	return c
}

// findShardOrOnly is findShard for an optional argument, whose default is the only shard of the cluster.
func findShardOrOnly(ctx context.Context, cl clusterpb.ClusterClient, args []string) (string, uint32, error) {
	if len(args) > 0 {
		return findShard(ctx, cl, args[0])
	}
	groups, err := cli.FetchShardGroups(ctx, cl)
	if err != nil {
		return "", 0, err
	}
	if len(groups) != 1 {
		return "", 0, cli.UsageErrorf("the cluster has %d shard groups: name a shard, such as pg/0", len(groups))
	}
	return findShard(ctx, cl, groups[0].Name)
}

// drillCommand is one run of cairn drill.
type drillCommand struct {
	env    cli.Env
	client clusterpb.DrillsClient
	req    *clusterpb.RunDrillRequest
	out    printer
}

// drillView is the result of a part. Scripts rely on its JSON: fields may only be added.
type drillView struct {
	Part        string  `json:"part"`
	Outcome     string  `json:"outcome"`
	Detail      string  `json:"detail"`
	Node        uint64  `json:"node"`
	Rows        uint64  `json:"rows"`
	MissingRows uint64  `json:"missing_rows"`
	Seconds     float64 `json:"seconds"`
}

// confirm shows the plan, and returns an error unless the operator accepts it.
func (d *drillCommand) confirm(ctx context.Context, stdin io.Reader) error {
	plan, err := d.call(ctx, true /* dryRun */)
	if err != nil {
		return err
	}
	fmt.Fprintf(d.env.Err, "The drill of %s:\n", cli.ShardName(d.req.Group, d.req.Shard))
	for _, r := range plan {
		fmt.Fprintf(d.env.Err, "  %s (%s): %s\n",
			drill.PartName(r.Part), drill.OutcomeName(r.Outcome), d.out.nodes.WithNames(r.Detail))
	}
	question := "Start it?"
	if d.req.Only != drill.Restore {
		question = "Each hand-over pauses the writes, and may end the sessions of clients. " + question
	}
	if !confirm(stdin, d.env.Err, question) {
		return cli.ExitErrorf(cli.ExitFailed, "the drill was not confirmed: nothing was done")
	}
	return nil
}

// call runs or plans the drill, and prints its progress.
func (d *drillCommand) call(ctx context.Context, dryRun bool) ([]*metapb.DrillResult, error) {
	d.req.DryRun = dryRun
	stream, err := d.client.RunDrill(cli.WithoutNotices(ctx), d.req)
	var results []*metapb.DrillResult
	for err == nil {
		var resp *clusterpb.RunDrillResponse
		resp, err = stream.Recv()
		results = append(results, resp.GetResults()...)
		if activity := resp.GetActivity(); activity != "" {
			fmt.Fprintln(d.env.Err, d.out.nodes.WithNames(activity))
		}
	}
	switch {
	case errors.Is(err, io.EOF) && len(results) > 0:
		return results, nil
	case ctx.Err() != nil && !dryRun:
		return nil, cli.ExitErrorf(cli.ExitFailed, "the drill was interrupted: cairn shard show %s names the leader",
			cli.ShardName(d.req.Group, d.req.Shard))
	}
	return nil, err
}

// report prints the results, and returns the error with the exit code.
func (d *drillCommand) report(results []*metapb.DrillResult) error {
	var views []drillView
	var outcomes []metapb.DrillOutcome
	rows := [][]string{{"PART", "OUTCOME", "TIME", "ROWS", "MISSING", "DETAIL"}}
	for _, r := range results {
		took := time.Duration(r.DurationMicros) * time.Microsecond
		v := drillView{
			Part:        drill.PartName(r.Part),
			Outcome:     drill.OutcomeName(r.Outcome),
			Detail:      d.out.nodes.WithNames(r.Detail),
			Node:        r.NodeId,
			Rows:        r.Rows,
			MissingRows: r.MissingRows,
			Seconds:     took.Seconds(),
		}
		figures := []string{"-", "-", "-"}
		if r.Rows > 0 || took > 0 { // the restore of a snapshot looks for no rows
			figures[0] = took.Round(10 * time.Millisecond).String()
		}
		if r.Rows > 0 {
			figures[1], figures[2] = fmt.Sprint(r.Rows), fmt.Sprint(r.MissingRows)
		}
		views = append(views, v)
		outcomes = append(outcomes, r.Outcome)
		rows = append(rows, slices.Concat([]string{v.Part, v.Outcome}, figures, []string{v.Detail}))
	}
	switch err := d.out.Rows(views, rows); {
	case err != nil:
		return err
	case slices.Contains(outcomes, drill.Failed):
		return cli.ExitErrorf(exitUnsuccessful, "the drill has failed: remove the cause, and repeat the drill")
	case slices.Contains(outcomes, drill.Skipped) || slices.Contains(outcomes, drill.Inapplicable):
		return cli.ExitErrorf(exitUntested, "a part cannot run: remove the cause, or leave the part out with --only")
	case slices.Contains(outcomes, drill.Unverified):
		return cli.ExitErrorf(exitUntested, "the restore works, but the drill cannot tell whether its data is intact")
	}
	return nil
}
