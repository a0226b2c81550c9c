package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// exitUnsafe is the exit code of cairn node safe-to-stop if the nodes cannot be stopped.
const exitUnsafe = 3

// nodeChanges returns the commands that take nodes out of service, or return them to it.
func nodeChanges(e cli.Env) []*cobra.Command {
	return []*cobra.Command{
		newNodeChange(e, "cordon", clusterpb.NodeChange_NODE_CHANGE_CORDON,
			"Stop placing replicas and leaders on nodes",
			"Stop placing new replicas and leaders on nodes, until cairn node uncordon. "+
				"They keep the ones that they have."),
		newNodeChange(e, "uncordon", clusterpb.NodeChange_NODE_CHANGE_UNCORDON, "Undo a cordon or a drain",
			"Undo a cordon or a drain: the nodes can get replicas and leaders again. "+
				"A running drain stops for these nodes."),
		newNodeOperation(e, "drain", metapb.OperationKind_OPERATION_KIND_DRAIN,
			"Move all leaders off nodes before a short stop",
			`Move all leaders off nodes, and place nothing new on them, before you stop them for a short time.
Clients are not interrupted. The nodes keep their replicas, and stay drained until cairn node uncordon.

A drain is rejected if it would leave a range without a possible leader.`),
		newNodeOperation(e, "decommission", metapb.OperationKind_OPERATION_KIND_DECOMMISSION,
			"Move all replicas off nodes, and remove the nodes from the cluster",
			`Move all replicas off nodes, and remove the nodes from the cluster. Clients are not interrupted.
cairn policy limits how many replicas move at a time. When the nodes have left, stop them and delete their
stores. Before that, you can undo it with cairn op cancel or cairn node recommission.

A decommission is rejected if the remaining nodes cannot take the replicas: they are too few, lack space, or
do not match a constraint.`),
		newNodeChange(e, "recommission", clusterpb.NodeChange_NODE_CHANGE_RECOMMISSION,
			"Undo a decommission that has not finished",
			"Undo a decommission that has not finished. Replicas that have moved stay on their new nodes. "+
				"A node that has left cannot return."),
		newNodeRm(e),
		newSafeToStop(e),
	}
}

func newNodeChange(e cli.Env, verb string, change clusterpb.NodeChange, short, long string) *cobra.Command {
	c := &cobra.Command{
		Use: verb + " NODE…", Short: short, Long: long,
		Example: fmt.Sprintf("  cairn node %s n3\n  cairn node %[1]s n3 n4 --dry-run", verb),
		Args:    cobra.MinimumNArgs(1),
	}
	cli.CompleteArgs(c, e, listNodes)
	dry := dryRunFlag(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		return changeNodes(ctx, e, cl, args, &clusterpb.ChangeNodeRequest{Change: change, DryRun: *dry}, out)
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

// changeNodes changes the nodes one by one. If a change is rejected, it still prints the nodes that were changed
// before.
func changeNodes(
	ctx context.Context, e cli.Env, cl clusterpb.ClusterClient, args []string, req *clusterpb.ChangeNodeRequest,
	out printer,
) error {
	ids, err := out.nodes.ParseAll(args)
	if err != nil {
		return err
	}
	var recs []*metapb.NodeRecord
	for _, id := range ids {
		req.NodeId = id
		resp, err := cl.ChangeNode(ctx, req)
		if err != nil {
			if len(recs) > 0 {
				err = errors.Join(out.changedNodes(recs), err)
			}
			return err
		}
		out.warnOfWeakenings(e, resp.Weakened)
		recs = append(recs, resp.Record)
	}
	return out.changedNodes(recs)
}

func newNodeRm(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "rm NODE",
		Short: "Remove a dead node from the cluster",
		Long: `Remove a dead node from the cluster. Its replicas are replaced immediately, and its store cannot be
used again. For a running node, use cairn node decommission.

The command refuses to remove a live node unless you give --force. It always refuses if a range has no quorum
without the node, because such a range can recover only if its nodes return.`,
		Example: `  cairn node rm n3 --dry-run
  cairn node rm n3 --yes-it-is-dead n3`,
		Args: cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listNodes)
	dry := dryRunFlag(c)
	force := c.Flags().Bool("force", false,
		"remove the node even if it is alive, as when its disk was stolen, "+
			"or has the only copy of a shard that is in sync; its ranges still need a quorum without it")
	confirmed := c.Flags().String("yes-it-is-dead", "", "repeat the `NODE` to confirm: this cannot be undone")
	guard := addWeakeningGuard(c, e)
	cli.CompleteFlag(c, "yes-it-is-dead", cli.Completer(e, listNodes))
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		id, err := out.nodes.Parse(args[0])
		if err != nil {
			return err
		}
		const noNode = "0" // an empty string would match a node that has no name
		if confirmedID, err := out.nodes.Parse(cmp.Or(*confirmed, noNode)); !*dry && (err != nil || confirmedID != id) {
			return cli.UsageErrorf("this permanently removes %s: confirm with --yes-it-is-dead %[1]s",
				out.nodes.Name(id))
		}
		const remove = clusterpb.NodeChange_NODE_CHANGE_REMOVE
		err = guard.check(out, *dry, func() ([]*clusterpb.Weakening, error) {
			req := &clusterpb.ChangeNodeRequest{NodeId: id, Change: remove, DryRun: true, Force: *force}
			resp, err := cl.ChangeNode(ctx, req)
			return resp.GetWeakened(), err
		})
		if err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(c.Context(), cli.ChangeTimeout) // the operator may have taken a while
		defer cancel()
		req := &clusterpb.ChangeNodeRequest{Change: remove, DryRun: *dry, Force: *force}
		return changeNodes(ctx, e, cl, args, req, out)
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

func newNodeOperation(e cli.Env, verb string, kind metapb.OperationKind, short, long string) *cobra.Command {
	c := &cobra.Command{
		Use: verb + " NODE…", Short: short, Long: long,
		Example: fmt.Sprintf(
			"  cairn node %s n3 --dry-run\n  cairn node %[1]s n3 n4 --wait\n  cairn node %[1]s n3 --wait --timeout 10m",
			verb),
		Args: cobra.MinimumNArgs(1),
	}
	cli.CompleteArgs(c, e, listNodes)
	w := addWaitFlags(c)
	if kind == metapb.OperationKind_OPERATION_KIND_DECOMMISSION { // a drained node keeps its working copies
		w.guard = addWeakeningGuard(c, e)
	}
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		ids, err := out.nodes.ParseAll(args)
		if err != nil {
			return err
		}
		return w.start(ctx, e, cl, &metapb.Operation{Kind: kind, Nodes: ids}, out)
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

func newSafeToStop(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "safe-to-stop NODE…",
		Short: "Check whether nodes can be stopped at the same time",
		Long: `Check whether nodes can be stopped at the same time: whether every range, including Cairn's own,
would keep its quorum and meet its constraints, and whether the other nodes have space for replacements. Nodes that
are down, or reserved by another operation, count as stopped.

With --hold, the nodes are reserved for a stop if the check passes: nothing new is placed on them, their replicas
are not replaced while they are down, and they count as stopped in other checks. Reserving takes 10 seconds, during
which replica moves to these nodes are cancelled. The hold lasts at least for the given time, unless you end it with
cairn op cancel.`,
		Example: `  cairn node safe-to-stop n3
  cairn node safe-to-stop n1 n4 --hold 1h && systemctl --host n1 stop cairn`,
		Args: cobra.MinimumNArgs(1),
	}
	cli.DescribeExit(c, cli.ExitOK, "The nodes can be stopped.")
	cli.DescribeExit(c, exitUnsafe, "It is not safe to stop the nodes now.")
	cli.CompleteArgs(c, e, listNodes)
	hold := c.Flags().Duration("hold", 0,
		"if the check passes, reserve the nodes for a stop of this `DURATION`, such as 1h")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		ids, err := out.nodes.ParseAll(args)
		if *hold < 0 {
			err = cli.JoinUsageErrors(err, fmt.Errorf("--hold: negative duration %s", *hold))
		}
		if err != nil {
			return err
		}
		resp, err := cl.SafeToStop(ctx, &clusterpb.SafeToStopRequest{
			NodeIds:    ids,
			HoldMicros: uint64(hold.Microseconds()),
		})
		if err != nil {
			return err
		}
		if err := out.safeToStop(ids, resp, *hold); err != nil {
			return err
		}
		if !resp.Safe {
			return cli.ExitErrorf(exitUnsafe, "not safe to stop %s now", out.nodes.List(ids))
		}
		return nil
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

// changedNodeView is the output for a changed node. Scripts rely on its JSON: fields may only be added.
type changedNodeView struct {
	ID       uint64 `json:"id"`
	Name     string `json:"name"`
	State    string `json:"state"`
	Cordoned bool   `json:"cordoned"`
	Draining bool   `json:"draining"`
	Epoch    uint64 `json:"epoch"`
	Reason   string `json:"reason"`
}

func (p printer) changedNodes(recs []*metapb.NodeRecord) error {
	views := []changedNodeView{}
	rows := [][]string{{"NODE", "STATE", "CORDONED", "DRAINING", "REASON"}}
	for _, r := range recs {
		v := changedNodeView{
			ID:       r.NodeId,
			Name:     r.Name,
			State:    enumString("NODE_STATE_", r.State.String()),
			Cordoned: r.Cordoned,
			Draining: r.Draining,
			Epoch:    r.Epoch,
			Reason:   r.Reason,
		}
		views = append(views, v)
		rows = append(rows, []string{
			p.nodes.Name(v.ID), v.State, yesNo(v.Cordoned), yesNo(v.Draining), orDash(p.nodes.WithNames(v.Reason)),
		})
	}
	return p.Rows(views, rows)
}

// safeView is the output of safe-to-stop. Scripts rely on its JSON: fields may only be added.
type safeView struct {
	Nodes    []uint64          `json:"nodes"`
	Safe     bool              `json:"safe"`
	Ranges   uint64            `json:"ranges"` // number of ranges that were checked
	Hold     uint64            `json:"hold_op,omitempty"`
	Findings []stopFindingView `json:"findings"`
}

type stopFindingView struct {
	Range    uint64 `json:"range"` // 0: no specific range
	Keyspace string `json:"keyspace"`
	What     string `json:"what"`
	Next     string `json:"next"`
}

func (p printer) safeToStop(ids []uint64, resp *clusterpb.SafeToStopResponse, hold time.Duration) error {
	v := safeView{Nodes: ids, Safe: resp.Safe, Ranges: resp.Ranges, Hold: resp.HoldOpId, Findings: []stopFindingView{}}
	var b strings.Builder
	for _, f := range resp.Findings {
		v.Findings = append(v.Findings, stopFindingView{
			Range:    f.RangeId,
			Keyspace: f.Keyspace,
			What:     f.What,
			Next:     f.Next,
		})
		if where := p.location(f.RangeId, f.Keyspace, 0 /* node */); where != "" {
			b.WriteString(where + ": ")
		}
		b.WriteString(p.nodes.WithNames(f.What) + "\n")
		if f.Next != "" {
			b.WriteString("  hint: " + p.nodes.WithNames(f.Next) + "\n")
		}
	}
	if p.JSON {
		return p.Encode(v)
	}
	fmt.Fprintf(&b, "checked %s\n", cli.Plural(int(resp.Ranges), "range", "ranges"))
	if resp.Safe {
		fmt.Fprintf(&b, "safe to stop %s\n", p.nodes.List(ids))
	}
	if resp.HoldOpId != 0 {
		fmt.Fprintf(&b, "held for %s by operation %d: after the restart, run cairn op cancel %[2]d\n",
			hold, resp.HoldOpId)
	}
	_, err := io.WriteString(p.Writer, b.String())
	return err
}
