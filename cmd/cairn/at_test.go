package main

import (
	"context"
	"fmt"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

func TestAtChecksNowAndActsLater(t *testing.T) {
	const acts, stops = "[check at 0s act at 3h0m0s] <nil>", "[check at 0s] "
	for name, tt := range map[string]struct {
		dryErr error
		limit  time.Duration
		want   string
	}{
		"a check that passes": {nil, 4 * time.Hour, acts},
		"differences":         {cli.ExitErrorf(exitUnapplied, ""), 4 * time.Hour, acts},
		"a check that fails":  {io.EOF, 4 * time.Hour, stops + "EOF"},
		"an interrupt":        {nil, time.Hour, stops + "interrupted before the time of --at: nothing was done"},
	} {
		synctest.Test(t, func(t *testing.T) {
			began, c := time.Now(), &cobra.Command{SilenceErrors: true, SilenceUsage: true}
			dry := dryRunFlag(c)
			var runs []string
			c.RunE = func(*cobra.Command, []string) error {
				if *dry {
					runs = append(runs, fmt.Sprint("check at ", time.Since(began)))
					return tt.dryErr
				}
				runs = append(runs, fmt.Sprint("act at ", time.Since(began)))
				return nil
			}
			addAtFlag(c, cli.Env{Err: io.Discard})
			c.SetArgs([]string{"--at", began.Add(3 * time.Hour).Format(time.RFC3339)})
			ctx, cancel := context.WithTimeout(t.Context(), tt.limit)
			defer cancel()
			err := c.ExecuteContext(ctx)
			if got := fmt.Sprint(runs, " ", err); got != tt.want {
				t.Errorf("%s: got %s, want %s", name, got, tt.want)
			}
		})
	}
}

func TestAtMeansTheNextSuchTime(t *testing.T) {
	now := time.Date(2027, time.January, 31, 12, 0, 0, 0, time.FixedZone("", 3600))
	for text, want := range map[string]string{
		"12:01": "2027-01-31T12:01:00+01:00", "12:00": "2027-02-01T12:00:00+01:00", "3:00": "2027-02-01T03:00:00+01:00",
		"2027-01-31T10:00:00Z": "", "tonight": "", "": "",
	} {
		at, err := parseAt(text, now)
		if (err != nil) != (want == "") || err == nil && at.Format(time.RFC3339) != want {
			t.Errorf("%q: got %s and the error %v, want %q", text, at, err, want)
		}
	}
}
