package main

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// atFlag is the flag --at, with which a command stores its work in the cluster as a scheduled operation. It implements
// pflag.Value. The zero time means that the flag is not set.
type atFlag struct{ time.Time }

func addAtFlag(c *cobra.Command) *atFlag {
	at := &atFlag{}
	c.Flags().Var(at, "at", "check now, and let the cluster do it at `TIME`: the next HH:MM on this machine's clock, "+
		"or a time such as 2027-03-01T03:00:00Z; see it with cairn op ls")
	return at
}

// Set implements pflag.Value.
func (f *atFlag) Set(text string) (err error) {
	f.Time, err = parseAt(text, time.Now())
	return err
}

// String implements pflag.Value.
func (f *atFlag) String() string {
	if f.IsZero() {
		return ""
	}
	return f.Format(time.RFC3339)
}

// Type implements pflag.Value.
func (f *atFlag) Type() string { return "string" }

// operation returns the request that schedules a task.
func (f *atFlag) operation(task *metapb.Scheduled) *metapb.Operation {
	task.AtUnixMicros = f.UnixMicro()
	return &metapb.Operation{Kind: metapb.OperationKind_OPERATION_KIND_SCHEDULED, Scheduled: task}
}

// schedule stores a task that the command has checked, and prints its operation.
func (f *atFlag) schedule(
	ctx context.Context, e cli.Env, cl clusterpb.ClusterClient, task *metapb.Scheduled, dryRun bool, out printer,
) error {
	return waitFlags{dryRun: &dryRun, wait: new(false)}.start(ctx, e, cl, f.operation(task), out)
}

// parseAt returns the time that the value of --at stands for. It is after now.
func parseAt(text string, now time.Time) (time.Time, error) {
	if clock, err := time.Parse("15:04", text); err == nil {
		year, month, day := now.Date()
		at := time.Date(year, month, day, clock.Hour(), clock.Minute(), 0, 0, now.Location())
		if !at.After(now) {
			at = time.Date(year, month, day+1, clock.Hour(), clock.Minute(), 0, 0, now.Location())
		}
		return at, nil
	}
	at, err := time.Parse(time.RFC3339, text)
	if err != nil || !at.After(now) {
		return at, fmt.Errorf("want HH:MM, or a future time such as %s", now.Add(time.Hour).Format(time.RFC3339))
	}
	return at, nil
}
