package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/meta/operation"
)

// Additional exit codes of commands that wait for an operation.
const (
	exitUnsuccessful = 4 // the operation failed or was cancelled
	exitStillRunning = 5 // the timeout passed or the node became unreachable; the operation is still running
)

// pollInterval is how often a command asks for new events, or for the state of a node.
const pollInterval = 500 * time.Millisecond

// waitFlags are the flags of a command that starts an operation.
type waitFlags struct {
	dryRun, wait *bool
	limit        *time.Duration
	guard        *weakeningGuard // nil if the operation cannot weaken a promise
}

// addWaitAndTimeout adds the flags --wait and --timeout, and describes the exit codes of a wait.
func addWaitAndTimeout(c *cobra.Command) (wait *bool, limit *time.Duration) {
	cli.DescribeExit(c, cli.ExitOK, "The operation succeeded or, if the command does not wait, has started.")
	cli.DescribeExit(c, exitUnsuccessful, "The operation failed or was cancelled while the command waited.")
	cli.DescribeExit(c, exitStillRunning, "The command stopped waiting, but the operation is still running.")
	wait = c.Flags().Bool("wait", false, "wait until the operation finishes, and show its progress")
	limit = c.Flags().Duration("timeout", 0, "with --wait, stop waiting after this `DURATION` (default: no limit)")
	return wait, limit
}

func addWaitFlags(c *cobra.Command) waitFlags {
	wait, limit := addWaitAndTimeout(c)
	return waitFlags{dryRun: dryRunFlag(c), wait: wait, limit: limit}
}

// start starts an operation, prints it, and with --wait waits until it has finished.
func (w waitFlags) start(
	ctx context.Context, e cli.Env, cl clusterpb.ClusterClient, op *metapb.Operation, out printer,
) error {
	request := func(dryRun bool) (*clusterpb.StartOperationResponse, error) {
		ctx, cancel := context.WithTimeout(ctx, cli.ChangeTimeout)
		defer cancel()
		return cl.StartOperation(ctx, &clusterpb.StartOperationRequest{Operation: op, DryRun: dryRun})
	}
	err := w.guard.check(out, *w.dryRun, func() ([]*clusterpb.Weakening, error) {
		resp, err := request(true /* dryRun */)
		return resp.GetWeakened(), err
	})
	if err != nil {
		return err
	}
	resp, err := request(*w.dryRun)
	if err != nil {
		return err
	}
	out.warnOfWeakenings(e, resp.Weakened)
	return w.follow(ctx, e, cl, resp, out)
}

// follow prints an operation that has just started or, with --wait, waits until it has finished.
func (w waitFlags) follow(
	ctx context.Context, e cli.Env, cl clusterpb.ClusterClient, resp *clusterpb.StartOperationResponse, out printer,
) error {
	if *w.wait && !*w.dryRun {
		return awaitOperation(ctx, e, cl, resp.Operation.OpId, *w.limit, out)
	}
	if out.JSON {
		return out.Encode(struct {
			opView
			Steps []string `json:"steps"`
		}{toOpView(resp.Operation), append([]string{}, resp.Steps...)})
	}
	var b strings.Builder
	if op := resp.Operation; op.Scheduled != nil {
		verb := fmt.Sprintf("scheduled operation %d", op.OpId)
		if *w.dryRun {
			verb = "would schedule"
		}
		fmt.Fprintf(&b, "%s: %s\n  %s\n", verb, out.nodes.WithNames(operation.Describe(op)), op.Waiting)
	} else if *w.dryRun {
		fmt.Fprintf(&b, "would start: %s\n", out.nodes.WithNames(operation.Describe(resp.Operation)))
	} else if resp.Operation.Generation > 1 && resp.Operation.Rollout != nil { // the rollout existed already
		fmt.Fprintf(&b, "operation %d: %s\n",
			resp.Operation.OpId, out.nodes.WithNames(operation.Describe(resp.Operation)))
	} else {
		fmt.Fprintf(&b, "started operation %d: %s\n",
			resp.Operation.OpId, out.nodes.WithNames(operation.Describe(resp.Operation)))
	}
	for _, s := range resp.Steps {
		fmt.Fprintf(&b, "  %s\n", out.nodes.WithNames(s))
	}
	if !*w.dryRun {
		fmt.Fprintf(&b, "show its progress with cairn op show %d --wait\n", resp.Operation.OpId)
	}
	_, err := io.WriteString(out.Writer, b.String())
	return err
}

// awaitOperation watches an operation until it has finished, then prints it.
func awaitOperation(
	ctx context.Context, e cli.Env, cl clusterpb.ClusterClient, id uint64, limit time.Duration, out printer,
) error {
	last, err := watchOperation(ctx, e, cl, id, limit, out)
	if last == nil {
		return err
	}
	return cmp.Or(out.operation(last), err)
}

// watchOperation shows the progress of an operation, and returns its last record, or nil if it has not seen the end. It
// returns an error with an exit code unless the operation has succeeded.
func watchOperation(
	ctx context.Context, e cli.Env, cl clusterpb.ClusterClient, id uint64, limit time.Duration, out printer,
) (*metapb.Operation, error) {
	progress := newProgress(e.Err, out.nodes)
	last, err := await.Operation(ctx, cl, id, limit, progress.show)
	progress.end()
	if err != nil {
		return nil, withExitCode(err)
	}
	if last.State != metapb.OperationState_OPERATION_STATE_DONE {
		return last, cli.ExitErrorf(exitUnsuccessful,
			"operation %d did not succeed: %s", id, out.nodes.WithNames(last.Outcome))
	}
	return last, nil
}

// withExitCode gives an error of the packages await and provision the exit code that the commands describe for it.
func withExitCode(err error) error {
	if invalid, ok := errors.AsType[*provision.InvalidError](err); ok {
		return &cli.UsageError{Problems: invalid.Problems}
	}
	if _, ok := errors.AsType[*provision.FailedError](err); ok {
		return cli.ExitErrorf(exitUnsuccessful, "%v", err)
	}
	if _, ok := errors.AsType[*await.StillRunningError](err); ok {
		return cli.ExitErrorf(exitStillRunning, "%v", err)
	}
	return err
}

// progress shows the progress of an operation: as a bar on a terminal, otherwise as one line per change.
type progress struct {
	stderr   io.Writer
	nodes    *cli.Directory
	bar      bool
	lastLine string
	shown    []string // a rollout's verdicts and failures that were already printed
}

func newProgress(w io.Writer, nodes *cli.Directory) *progress {
	return &progress{stderr: w, nodes: nodes, bar: cli.IsTerminal(w)}
}

// barWidth is the width of the bar in characters, so that bar and text fit on a line.
const barWidth = 30

func (p *progress) show(op *metapb.Operation) {
	v := toOpView(op)
	line := v.State
	if v.Total > 0 {
		line = v.progress()
		if v.BytesTotal > 0 && v.BytesLeft > 0 {
			line += ", " + base.FormatBytes(v.BytesLeft) + " left"
		}
		if v.Estimate > 0 {
			line += ", ETA " + v.eta()
		}
	}
	if op.Replacement != nil && operation.Active(op) {
		line, v.Total, v.Left = v.Stage, v.BytesTotal, v.BytesLeft
		if v.Left > 0 { // the bar shows bytes
			line += ", " + base.FormatBytes(v.Left) + " left"
		}
	}
	if v.Waiting != "" {
		line += "  " + p.nodes.WithNames(v.Waiting)
	}
	if r := op.Rollout; r != nil {
		line = p.reportRollout(&v)
		if line == "" {
			return
		}
	}
	if line == p.lastLine {
		return
	}
	p.lastLine = line
	if !p.bar {
		fmt.Fprintf(p.stderr, "operation %d: %s\n", op.OpId, line)
		return
	}
	full := 0
	if v.Total > 0 {
		full = int(barWidth * (v.Total - v.Left) / v.Total)
	}
	fmt.Fprintf(p.stderr, "\r\x1b[K[%s%s] %s", strings.Repeat("#", full), strings.Repeat(" ", barWidth-full), line)
}

// reportRollout prints each new verdict or failure of a rollout on its own line. It returns the text for the progress
// line, or "" if the rollout is not waiting for anything.
func (p *progress) reportRollout(v *opView) string {
	for _, news := range []string{v.Verdict, v.Failure} {
		if news != "" && !slices.Contains(p.shown, news) {
			p.shown = append(p.shown, news)
			if news == v.Failure {
				news = "failed: " + news
			}
			if p.bar {
				fmt.Fprint(p.stderr, "\r\x1b[K")
			}
			fmt.Fprintf(p.stderr, "operation %d: %s\n", v.ID, p.nodes.WithNames(news))
		}
	}
	if v.Waiting == "" {
		return ""
	}
	return strings.TrimSpace(v.Stage + "  " + p.nodes.WithNames(v.Waiting))
}

// end moves to the line after the bar.
func (p *progress) end() {
	if p.bar && p.lastLine != "" {
		fmt.Fprintln(p.stderr)
	}
}
