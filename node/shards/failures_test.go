package shards

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestRestartOfAgentIsNoRefusal(t *testing.T) {
	detached := errDetached.Error()
	for name, c := range map[string]struct {
		reason  string
		failing time.Duration
		started bool
		want    string
	}{
		"agent restarts":               {detached, 6 * time.Second, false, ""},
		"agent stays away":             {detached, time.Minute, false, detached},
		"agent has returned":           {detached, time.Minute, true, ""},
		"copy cannot start":            {"disk full", 6 * time.Second, false, "disk full"},
		"copy starts, and fails later": {"disk full", 6 * time.Second, true, "disk full"},
	} {
		synctest.Test(t, func(t *testing.T) {
			var f failures
			for range c.failing / time.Second {
				f.add(c.reason)
				time.Sleep(time.Second) // in the bubble's time
			}
			if got := f.refusal(c.started); got != c.want {
				t.Errorf("%s: got refusal %q, want %q", name, got, c.want)
			}
		})
	}
}
