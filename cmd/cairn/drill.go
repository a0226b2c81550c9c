package main

import (
	"cmp"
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

const drillHelp = `Show that a shard survives a switchover, and that its backups can be restored. The argument can be
omitted if the cluster has only one group. The drill writes numbered rows to a scratch area, and has two parts:

  switchover  hands the shard to a follower and back while it writes. Requests pause twice, and a database may end its
              sessions. TIME is the longest pause between two writes.
  restore     restores the last backup beside the data of a follower, replays the archive up to the last row, and
              deletes the result. The follower needs room for a second copy. TIME is the duration.

Each part then looks for every acknowledged row. A part is skipped if a copy is behind. cairn status reports a part
that has failed until it passes, and the console shows the last results. The drill ends with this command,
unless --at leaves it with the cluster.

With a GROUP, the shards are drilled one after the other, and the worst result decides the exit code. After a failed
switchover, the command leaves the remaining shards alone. --at takes only a single shard.`

func newDrill(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "drill [SHARD | GROUP]",
		Short: "Test a switchover and a restore",
		Long:  drillHelp,
		Example: `  cairn drill
  cairn drill pg/0 --only restore --yes
  cairn drill --at 03:00 --yes`,
		Args: cobra.MaximumNArgs(1),
	}
	cli.CompleteArgs(c, e, listShardsAndGroups)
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
		d.shards, err = findShardsOrOnly(ctx, clusterpb.NewClusterClient(conn), args)
		if err != nil {
			return err
		}
		if !at.IsZero() && !d.shards.isSingle() {
			return cli.UsageErrorf("--at takes a single shard, such as %s", d.shards.name(d.shards.ids[0]))
		}
		d.req.Group = d.shards.group
		if !*yes && !*dry {
			if err := d.confirm(ctx, c.InOrStdin()); err != nil {
				return err
			}
		}
		err = d.run(ctx, *dry || !at.IsZero())
		cannotRun := func(v drillView) bool { return v.Outcome != drill.OutcomeName(drill.Planned) }
		if err != nil || at.IsZero() || slices.ContainsFunc(d.views, cannotRun) {
			return cmp.Or(d.print(), err)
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

// findShardsOrOnly is findShards for an optional argument, whose default is the only group of the cluster.
func findShardsOrOnly(ctx context.Context, cl clusterpb.ClusterClient, args []string) (shardSet, error) {
	if len(args) > 0 {
		return findShards(ctx, cl, args[0])
	}
	groups, err := cli.FetchShardGroups(ctx, cl)
	if err != nil {
		return shardSet{}, err
	}
	if len(groups) != 1 {
		return shardSet{}, cli.UsageErrorf("the cluster has %d shard groups: name a shard, such as pg/0, or a group",
			len(groups))
	}
	return findShards(ctx, cl, groups[0].Name)
}

// drillCommand is one run of cairn drill.
type drillCommand struct {
	env    cli.Env
	client clusterpb.DrillsClient
	shards shardSet
	req    *clusterpb.RunDrillRequest // for the shard whose turn it is
	out    printer
	views  []drillView // set by run
}

// drillView is the result of a part. Scripts rely on its JSON: fields may only be added.
type drillView struct {
	took time.Duration

	Shard       string  `json:"shard"`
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
	err := d.shards.each(ctx, d.out.nodes, func(id uint32) error {
		plan, err := d.call(ctx, id, true /* dryRun */)
		if err != nil {
			return err
		}
		fmt.Fprintf(d.env.Err, "The drill of %s:\n", d.shards.name(id))
		for _, r := range plan {
			fmt.Fprintf(d.env.Err, "  %s (%s): %s\n",
				drill.PartName(r.Part), drill.OutcomeName(r.Outcome), d.out.nodes.WithNames(r.Detail))
		}
		return nil
	})
	if err != nil {
		return err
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

// run runs or plans the drill of each shard, and returns the error with the exit code.
func (d *drillCommand) run(ctx context.Context, dryRun bool) error {
	return d.shards.each(ctx, d.out.nodes, func(id uint32) error {
		if !dryRun {
			d.shards.reportf(d.env, id, "starting the drill")
		}
		results, err := d.call(ctx, id, dryRun)
		if err != nil {
			return err
		}
		for _, r := range results {
			took := time.Duration(r.DurationMicros) * time.Microsecond
			d.views = append(d.views, drillView{
				took:        took,
				Shard:       d.shards.name(id),
				Part:        drill.PartName(r.Part),
				Outcome:     drill.OutcomeName(r.Outcome),
				Detail:      d.out.nodes.WithNames(r.Detail),
				Node:        r.NodeId,
				Rows:        r.Rows,
				MissingRows: r.MissingRows,
				Seconds:     took.Seconds(),
			})
		}
		return judgeDrill(results)
	})
}

// call runs or plans the drill of a shard, and prints its progress.
func (d *drillCommand) call(ctx context.Context, id uint32, dryRun bool) ([]*metapb.DrillResult, error) {
	d.req.Shard = id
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
			d.shards.name(id))
	}
	return nil, err
}

// judgeDrill returns the error with the exit code for the results of one shard.
func judgeDrill(results []*metapb.DrillResult) error {
	var outcomes []metapb.DrillOutcome
	failure := cli.ExitErrorf(exitUnsuccessful, "the drill has failed: remove the cause, and repeat the drill")
	for _, r := range results {
		if r.Part == drill.Switchover && r.Outcome == drill.Failed { // it may have harmed clients, and would again
			return finalError{failure}
		}
		outcomes = append(outcomes, r.Outcome)
	}
	switch {
	case slices.Contains(outcomes, drill.Failed):
		return failure
	case slices.Contains(outcomes, drill.Skipped) || slices.Contains(outcomes, drill.Inapplicable):
		return cli.ExitErrorf(exitUntested, "a part cannot run: remove the cause, or leave the part out with --only")
	case slices.Contains(outcomes, drill.Unverified):
		return cli.ExitErrorf(exitUntested, "the restore works, but the drill cannot tell whether its data is intact")
	}
	return nil
}

// print prints the results, if there are any.
func (d *drillCommand) print() error {
	if len(d.views) == 0 {
		return nil
	}
	rows := [][]string{{"SHARD", "PART", "OUTCOME", "TIME", "ROWS", "MISSING", "DETAIL"}}
	for _, v := range d.views {
		figures := []string{"-", "-", "-"}
		if v.Rows > 0 || v.took > 0 { // the restore of a snapshot looks for no rows
			figures[0] = v.took.Round(10 * time.Millisecond).String()
		}
		if v.Rows > 0 {
			figures[1], figures[2] = fmt.Sprint(v.Rows), fmt.Sprint(v.MissingRows)
		}
		rows = append(rows, slices.Concat([]string{v.Shard, v.Part, v.Outcome}, figures, []string{v.Detail}))
	}
	return d.shards.printRows(d.out, d.views, rows)
}
