package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/rollout"
)

// rolloutHelp describes how all rollouts proceed.
const rolloutHelp = `The change goes to one node, then to the rest of its zone, to 25 % of the nodes, and finally to all
nodes. It proceeds one zone at a time, and only while every range and shard keeps its quorum. Each batch must stay
healthy, not slow down, and pass your checks for the time given by --bake. Follow, pause or cancel the rollout with
cairn op.`

// rolloutFlags are the flags of a command that starts a rollout.
type rolloutFlags struct {
	waitFlags
	*gateFlags
	at *atFlag
}

// gateFlags are the flags that say how a rollout proceeds.
type gateFlags struct {
	stages, checks         []string
	settle, bake, deadline time.Duration
	slowdown               float64
	onFailure              string
	force, now             bool
}

func addRolloutFlags(c *cobra.Command) *rolloutFlags {
	return &rolloutFlags{addWaitFlags(c), addGateFlags(c), addAtFlag(c)}
}

func addGateFlags(c *cobra.Command) *gateFlags {
	f, def := &gateFlags{}, rollout.WithDefaults(nil)
	fs := c.Flags()
	fs.StringSliceVar(&f.stages, "stages", def.Stages, "roll out in the stages of `LIST`, and then to all nodes; "+
		"each stage is a total number of nodes, a percentage, or the word zone")
	fs.DurationVar(&f.bake, "bake", time.Duration(def.BakeMillis)*time.Millisecond,
		"require each batch of nodes to stay healthy for `DURATION`, which is at least 3s")
	fs.Float64Var(&f.slowdown, "max-slowdown", def.MaxSlowdown,
		"fail if the latency or the error rate of the clients grows by this `FACTOR`; 0 turns this off")
	fs.StringArrayVar(&f.checks, "check", nil,
		"run this `CHECK` on each changed node: a URL, or the name of a program in STORE/checks; can be repeated")
	fs.DurationVar(&f.deadline, "deadline", time.Duration(def.DeadlineMillis)*time.Millisecond,
		"fail if a node does not have the change in force after this `DURATION`")
	fs.StringVar(&f.onFailure, "on-failure", "rollback",
		"take this `ACTION` after a failure: rollback, or pause until you resume or cancel")
	fs.DurationVar(&f.settle, "settle", time.Duration(def.SettleMillis)*time.Millisecond,
		"wait for `DURATION` between reserving a batch and changing it; shorten it only if no replicas move")
	fs.BoolVar(&f.force, "force", false,
		"change a node even if some ranges or shards may become unavailable without it")
	fs.BoolVar(&f.now, "now", false, "do not wait for the maintenance window (the policy maintenance_window)")
	cli.CompleteValues(c, "on-failure", "rollback", "pause")
	cli.CompleteValues(c, "stages", "1,zone,25%", "1,10%,50%", "1")
	return f
}

// start starts a rollout, whose policy it builds from the flags.
func (f *rolloutFlags) start(
	ctx context.Context, e cli.Env, cl clusterpb.ClusterClient, r *metapb.Rollout, out printer,
) (err error) {
	r.Policy, err = f.policy()
	if err != nil {
		return err
	}
	op := &metapb.Operation{Kind: metapb.OperationKind_OPERATION_KIND_ROLLOUT, Rollout: r}
	if !f.at.IsZero() {
		op = f.at.operation(&metapb.Scheduled{Task: &metapb.Scheduled_Rollout{Rollout: r}})
	}
	return f.waitFlags.start(ctx, e, cl, op, out)
}

func (f *gateFlags) policy() (*metapb.RolloutPolicy, error) {
	var problems []error
	if f.onFailure != "rollback" && f.onFailure != "pause" {
		problems = append(problems, fmt.Errorf("--on-failure: unknown action %q (valid: rollback, pause)", f.onFailure))
	}
	if min(f.settle, f.bake, f.deadline) < time.Millisecond || f.slowdown < 0 {
		problems = append(problems,
			errors.New("--settle, --bake and --deadline must be positive, and --max-slowdown must not be negative"))
	}
	if err := cli.JoinUsageErrors(problems...); err != nil {
		return nil, err
	}
	p := &metapb.RolloutPolicy{
		Stages:         f.stages,
		Checks:         f.checks,
		SettleMillis:   uint64(f.settle.Milliseconds()),
		BakeMillis:     uint64(f.bake.Milliseconds()),
		DeadlineMillis: uint64(f.deadline.Milliseconds()),
		MaxSlowdown:    f.slowdown,
		PauseOnFailure: f.onFailure == "pause",
		Force:          f.force,
		IgnoreWindow:   f.now,
	}
	if f.slowdown == 0 {
		p.MaxSlowdown = -1 // in the API, a negative value means no limit
	}
	return p, nil
}

func newRestart(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "restart",
		Short: "Restart nodes, one at a time",
		Long: `Restart nodes without downtime. Each node hands over its leaders, restarts, and catches up before the
next one stops. Nodes that are down are skipped. See --restart-command and --supervised of cairn start for how
a node restarts.

` + rolloutHelp,
		Example: `  cairn restart --all --wait
  cairn restart --zone a --dry-run
  cairn restart --all --at 03:00
  cairn restart --nodes db1,db4 --check http://localhost:8008/health`,
		Args: cobra.NoArgs,
	}
	c.Flags().Bool("all", false, "restart all nodes")
	zone := c.Flags().String("zone", "", "restart the nodes of this `ZONE`, or of another locality such as rack=12")
	nodes := c.Flags().StringSlice("nodes", nil, "restart these `NODES`")
	c.MarkFlagsOneRequired("all", "zone", "nodes")
	c.MarkFlagsMutuallyExclusive("all", "zone", "nodes")
	cli.CompleteFlag(c, "nodes", cli.Completer(e, listNodes))
	cli.CompleteFlag(c, "zone", cli.Completer(e, listLocalities))
	f := addRolloutFlags(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		scope, err := out.nodes.ParseAll(*nodes)
		if *zone != "" {
			scope, err = out.nodes.InLocality(*zone)
		}
		// If a script passes an empty variable to --nodes or --zone, that must not restart all nodes.
		if all, _ := c.Flags().GetBool("all"); err == nil && !all && len(scope) == 0 {
			err = cli.UsageErrorf("no nodes given: name some, or use --all")
		}
		if err != nil {
			return err
		}
		restart := &metapb.Rollout{Kind: metapb.RolloutKind_ROLLOUT_KIND_RESTART, Scope: scope}
		return f.start(ctx, e, cl, restart, out)
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

func listLocalities(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
	resp, err := cl.ListNodes(ctx, &clusterpb.ListNodesRequest{Local: true})
	for _, r := range cli.RecordsOf(resp) {
		for _, t := range r.Locality {
			out = append(out, t.Key+"="+t.Value)
		}
	}
	slices.Sort(out)
	return slices.Compact(out), err
}

// fetchMembers returns the status of all nodes, except for those that were removed or replaced.
func fetchMembers(ctx context.Context, cl clusterpb.ClusterClient) ([]*clusterpb.NodeEntry, error) {
	resp, err := cl.Status(ctx, &clusterpb.StatusRequest{})
	return slices.DeleteFunc(resp.GetNodes(), func(n *clusterpb.NodeEntry) bool {
		return liveness.IsFinal(n.Node.State)
	}), err
}

// activeRollout returns the first active rollout that matches, or nil.
func activeRollout(
	ctx context.Context, cl clusterpb.ClusterClient, matches func(*metapb.Rollout) bool,
) (*metapb.Operation, error) {
	resp, err := cl.ListOperations(ctx, &clusterpb.ListOperationsRequest{})
	for _, op := range resp.GetOperations() {
		if op.Rollout != nil && matches(op.Rollout) {
			return op, nil
		}
	}
	return nil, err
}

// rolloutLine describes an active rollout in one line.
func (p printer) rolloutLine(op *metapb.Operation) string {
	v := toOpView(op)
	return p.nodes.WithNames(fmt.Sprintf("operation %d (%s) is %s: %s",
		op.OpId, operation.Describe(op), v.State, v.detail()))
}
