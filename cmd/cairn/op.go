package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// newOp returns the commands for operations.
func newOp(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "op",
		Short: "List, show, pause and cancel operations",
		Long: `List, show, pause and cancel operations. An operation is a change that takes time. These commands
start one: cairn node drain, node decommission, node safe-to-stop --hold, range move, config rollout, restart,
upgrade start, shard restore and shard upgrade. Operations are stored in the cluster, and continue if any node
fails. If an operation makes no progress, it reports the reason. A command with --at stores an operation that is
scheduled until that time.`,
	}
	c.AddCommand(newOpLs(e), newOpShow(e),
		newOpChange(e, "cancel", clusterpb.OperationChange_OPERATION_CHANGE_CANCEL, "Cancel an operation",
			`Cancel an operation. Its nodes return to normal: drained nodes can lead ranges again, and leaving
nodes stay in the cluster. Replicas that have moved stay on their new nodes. A node that has left cannot
return. A cancelled rollout restores the previous settings or binary on the nodes that it has changed.
The restore or upgrade of a shard can be cancelled until it switches to the new data.`),
		newOpChange(e, "pause", clusterpb.OperationChange_OPERATION_CHANGE_PAUSE, "Pause an operation",
			"Pause an operation until cairn op resume. "+
				"Meanwhile its nodes keep their replicas and leaders, and get no new ones."),
		newOpChange(e, "resume", clusterpb.OperationChange_OPERATION_CHANGE_RESUME, "Resume a paused operation",
			`Resume a paused operation.`))
	return c
}

func newOpLs(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use: "ls", Aliases: []string{"list"},
		Short: "List the operations",
		Long: `List the active operations, or with --all also the finished ones. PROGRESS counts the replicas that
have moved. For a drain it counts leaders, and for a rollout it counts nodes. ETA is the estimated time left.
DETAIL is the result, or the reason why there is no progress.`,
		Example: `  cairn op ls
  cairn op ls --all -o json | jq '.[] | select(.state == "failed")'`,
		Args: cobra.NoArgs,
	}
	all := c.Flags().Bool("all", false, "include finished operations")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		resp, err := cl.ListOperations(ctx, &clusterpb.ListOperationsRequest{Ended: *all})
		if err != nil {
			return err
		}
		return out.operations(resp.Operations)
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

func newOpShow(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "show ID",
		Short: "Show one operation, or wait for it",
		Long: `Show one operation. With --wait, first watch it until it finishes. Progress is then printed to stderr:
as a bar on a terminal, otherwise as one line per change.`,
		Example: `  cairn op show 7
  cairn op show 7 --wait --timeout 10m || echo "not finished"`,
		Args: cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listOperations)
	wait, limit := addWaitAndTimeout(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		id, err := parseOnlyArg(args, parseOperation)
		if err != nil {
			return err
		}
		if *wait {
			return awaitOperation(ctx, e, cl, id, *limit, out)
		}
		ctx, cancel := context.WithTimeout(ctx, cli.StatusTimeout)
		defer cancel()
		resp, err := cl.ListOperations(ctx, &clusterpb.ListOperationsRequest{OpId: id})
		if err != nil {
			return err
		}
		return out.operation(resp.Operations[0])
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

func newOpChange(e cli.Env, verb string, change clusterpb.OperationChange, short, long string) *cobra.Command {
	c := &cobra.Command{
		Use: verb + " ID", Short: short, Long: long,
		Example: fmt.Sprintf("  cairn op %s 7\n  cairn op %[1]s 7 --dry-run", verb),
		Args:    cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listOperations)
	dry := dryRunFlag(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		id, err := parseOnlyArg(args, parseOperation)
		if err != nil {
			return err
		}
		resp, err := cl.ChangeOperation(ctx, &clusterpb.ChangeOperationRequest{OpId: id, Change: change, DryRun: *dry})
		if err != nil {
			return err
		}
		return out.operation(resp.Operation)
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}
