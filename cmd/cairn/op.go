package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/shards/replacement"
)

// newOp returns the commands for operations.
func newOp(e env) *cobra.Command {
	c := &cobra.Command{
		Use:   "op",
		Short: "List, watch, pause and cancel operations",
		Long: `List, watch, pause and cancel operations. An operation is a change that takes time. These commands
start one: cairn node drain, node decommission, node safe-to-stop --hold, range move, config rollout, restart,
upgrade start, shard restore and shard upgrade. Operations are stored in the cluster, and continue if any node
fails. If an operation makes no progress, it reports the reason.`,
	}
	c.AddCommand(newOpLs(e), newOpShow(e), newOpWatch(e),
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

func newOpLs(e env) *cobra.Command {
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
	runWithClient(c, e, statusTimeout, action)
	return c
}

func newOpShow(e env) *cobra.Command {
	c := &cobra.Command{
		Use:     "show ID",
		Short:   "Show one operation",
		Example: `  cairn op show 7`,
		Args:    cobra.ExactArgs(1),
	}
	completeArgs(c, e, listOperations)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		id, err := parseOnlyArg(args, parseOperation)
		if err != nil {
			return err
		}
		resp, err := cl.ListOperations(ctx, &clusterpb.ListOperationsRequest{OpId: id})
		if err != nil {
			return err
		}
		return out.operation(resp.Operations[0])
	}
	runWithClient(c, e, statusTimeout, action)
	return c
}

func newOpChange(e env, verb string, change clusterpb.OperationChange, short, long string) *cobra.Command {
	c := &cobra.Command{
		Use: verb + " ID", Short: short, Long: long,
		Example: fmt.Sprintf("  cairn op %s 7\n  cairn op %[1]s 7 --dry-run", verb),
		Args:    cobra.ExactArgs(1),
	}
	completeArgs(c, e, listOperations)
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
	runWithClient(c, e, changeTimeout, action)
	return c
}

func newOpWatch(e env) *cobra.Command {
	c := &cobra.Command{
		Use:   "watch ID",
		Short: "Watch an operation until it finishes",
		Long: `Watch an operation until it finishes, then print it like cairn op show. Progress is printed to stderr:
as a bar on a terminal, otherwise as one line per change.`,
		Example: `  cairn op watch 7
  cairn op watch 7 --timeout 10m || echo "not finished"`,
		Args: cobra.ExactArgs(1),
	}
	describeWaitExits(c)
	completeArgs(c, e, listOperations)
	limit := c.Flags().Duration("timeout", 0, "stop watching after this `DURATION` (default: no limit)")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		id, err := parseOnlyArg(args, parseOperation)
		if err != nil {
			return err
		}
		return awaitOperation(ctx, e, cl, id, *limit, out)
	}
	runWithClient(c, e, waitTimeout, action)
	return c
}

func dryRunFlag(c *cobra.Command) *bool {
	return c.Flags().Bool("dry-run", false, "show the result without changing anything")
}

// opView is the output for an operation. Scripts rely on its JSON: fields may only be added.
type opView struct {
	ID         uint64   `json:"id"` // 0: dry run
	Kind       string   `json:"kind"`
	State      string   `json:"state"`
	Nodes      []uint64 `json:"nodes"`
	Range      uint64   `json:"range,omitempty"`
	Voters     []uint64 `json:"voters,omitempty"`
	Leader     uint64   `json:"leader,omitempty"`
	Total      uint64   `json:"total"` // number of replicas to move; for a drain, of leaders
	Left       uint64   `json:"left"`
	BytesTotal uint64   `json:"bytes_total"`
	BytesLeft  uint64   `json:"bytes_left"`
	Estimate   float64  `json:"estimate_seconds"` // 0: unknown
	Waiting    string   `json:"waiting"`          // why the operation is stalled; empty while it makes progress
	Outcome    string   `json:"outcome"`          // set when the operation has finished
	Created    string   `json:"created"`
	Changed    string   `json:"changed"`
	Until      string   `json:"until,omitempty"`   // safe-to-stop --hold reserves the nodes until then
	Stage      string   `json:"stage,omitempty"`   // current stage of a rollout, a restore or an upgrade
	Verdict    string   `json:"verdict,omitempty"` // result of the checks on a rollout's last batch
	Failure    string   `json:"failure,omitempty"` // why a rollout is paused or rolling back
	Notes      []string `json:"notes,omitempty"`   // from the copies, about a restore or an upgrade

	Replacement *replacementView `json:"replacement,omitempty"` // only for the kind "replace"
}

func toOpView(op *metapb.Operation) opView {
	return opView{
		ID:         op.OpId,
		Kind:       operation.Kind(op.Kind),
		State:      operation.State(op.State),
		Nodes:      append([]uint64{}, op.Nodes...),
		Range:      op.RangeId,
		Voters:     op.Voters,
		Leader:     op.Leader,
		Total:      op.Total,
		Left:       op.Left,
		BytesTotal: op.BytesTotal,
		BytesLeft:  op.BytesLeft,
		Estimate:   float64(op.EstimateMicros) / 1e6,
		Waiting:    op.Waiting,
		Outcome:    op.Outcome,
		Created:    timeString(op.CreatedUnixMicros),
		Changed:    timeString(op.ChangedUnixMicros),
		Until:      timeString(op.UntilUnixMicros),
		Stage:      cmp.Or(op.Rollout.GetStage(), replacement.Stage(op.Replacement)),
		Verdict:    op.Rollout.GetVerdict(),
		Failure:    cmp.Or(op.Rollout.GetFailure(), op.Replacement.GetFailure()),
		Notes:      op.Replacement.GetNotes(),

		Replacement: toReplacementView(op.Replacement),
	}
}

// detail returns the most relevant text about an operation: its result, its expiry, or why there is no progress.
func (v *opView) detail() string {
	switch {
	case v.Outcome != "":
		return v.Outcome
	case v.Until != "":
		return "until " + v.Until
	}
	parts := slices.DeleteFunc([]string{v.Stage, v.Failure, v.Waiting}, func(s string) bool { return s == "" })
	return orDash(strings.Join(parts, ": "))
}

func (v *opView) progress() string {
	if v.Total == 0 {
		return "-"
	}
	return fmt.Sprintf("%d of %d", v.Total-v.Left, v.Total)
}

func (v *opView) eta() string {
	if v.Estimate == 0 {
		return "-"
	}
	return time.Duration(v.Estimate * float64(time.Second)).Round(time.Second).String()
}

func opID(op *metapb.Operation) string {
	if op.OpId == 0 {
		return "(new)"
	}
	return fmt.Sprint(op.OpId)
}

func (p printer) operations(ops []*metapb.Operation) error {
	views := []opView{}
	rows := [][]string{{"ID", "OPERATION", "STATE", "PROGRESS", "ETA", "DETAIL"}}
	for _, op := range ops {
		v := toOpView(op)
		views = append(views, v)
		rows = append(rows, []string{
			opID(op), p.nodes.withNames(operation.Describe(op)), v.State,
			v.progress(), v.eta(), p.nodes.withNames(v.detail()),
		})
	}
	return p.rows(views, rows)
}

// operation prints one operation, with one line per property.
func (p printer) operation(op *metapb.Operation) error {
	v := toOpView(op)
	rows := [][]string{{"id", opID(op)}, {"operation", p.nodes.withNames(operation.Describe(op))}, {"state", v.State}}
	add := func(name, value string) {
		if value != "" && value != "-" {
			rows = append(rows, []string{name, value})
		}
	}
	add("progress", v.progress())
	if v.BytesLeft > 0 {
		add("data left", fmt.Sprintf("%s of %s", byteCount(v.BytesLeft), byteCount(v.BytesTotal)))
	}
	add("eta", v.eta())
	add("reason", op.Rollout.GetReason())
	if v.Outcome == "" {
		add("stage", strings.Replace(v.Stage, "rollback",
			fmt.Sprintf("rolling back; follow it with cairn op watch %d", op.OpId), 1))
		add("failure", p.nodes.withNames(v.Failure))
	}
	add("last verdict", p.nodes.withNames(v.Verdict))
	add("waiting", p.nodes.withNames(v.Waiting))
	add("result", p.nodes.withNames(v.Outcome))
	for _, note := range v.Notes {
		add("note", p.nodes.withNames(note))
	}
	add("started", v.Created)
	add("updated", v.Changed)
	add("expires", v.Until)
	return p.rows(v, rows)
}
