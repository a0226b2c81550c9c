package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// maxLateness is how late a command with --at may start. A machine that was suspended must not carry out the work of
// the night in the morning.
const maxLateness = 10 * time.Minute

// addAtFlag lets a command wait for a time. The command must have its RunE and the flag --dry-run already. It first
// makes a dry run, so that a mistake shows now, and not at night.
func addAtFlag(c *cobra.Command, e cli.Env) {
	text := c.Flags().String("at", "", "check now, and then keep running until `TIME`: the next HH:MM on this "+
		"machine's clock, or a time such as 2027-03-01T03:00:00Z")
	run := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		if !c.Flags().Changed("at") {
			return run(c, args)
		}
		at, err := parseAt(*text, time.Now())
		if err != nil {
			return err
		}
		if dry, _ := c.Flags().GetBool("dry-run"); dry {
			return run(c, args)
		}
		err = errors.Join(c.Flags().Set("dry-run", "true"), run(c, args), c.Flags().Set("dry-run", "false"))
		if coded, ok := errors.AsType[*cli.ExitError](err); err != nil && (!ok || coded.Code != exitUnapplied) {
			return err
		}
		fmt.Fprintf(e.Err, "waiting until %s; if this command ends before, nothing happens\n", at.Format(time.RFC3339))
		if err := awaitTime(c.Context(), at); err != nil {
			return err
		}
		return run(c, args)
	}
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
		return at, cli.UsageErrorf("--at %q: want HH:MM, or a future time such as %s", text,
			now.Add(time.Hour).Format(time.RFC3339))
	}
	return at, nil
}

// awaitTime waits for a time on the wall clock. It looks at that clock regularly, because timers ignore its changes.
func awaitTime(ctx context.Context, at time.Time) error {
	for time.Now().Before(at) {
		select {
		case <-time.After(min(time.Until(at), time.Minute)):
		case <-ctx.Done():
			return errors.New("interrupted before the time of --at: nothing was done")
		}
	}
	if late := time.Since(at); late > maxLateness {
		return fmt.Errorf("missed the time of --at by %s: nothing was done", late.Round(time.Minute))
	}
	return nil
}
