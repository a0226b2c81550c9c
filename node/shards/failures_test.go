package shards

import (
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/node/shards/agentclient"
)

func TestRestartOfAgentIsNoRefusal(t *testing.T) {
	detached, full := fmt.Errorf("follow: %w", agentclient.ErrDetached), errors.New("disk full")
	for name, c := range map[string]struct {
		cause   error
		failing time.Duration
		started bool
		want    string
	}{
		"agent restarts":               {detached, 6 * time.Second, false, ""},
		"agent stays away":             {detached, time.Minute, false, detached.Error()},
		"agent has returned":           {detached, time.Minute, true, ""},
		"copy cannot start":            {full, 6 * time.Second, false, "disk full"},
		"copy starts, and fails later": {full, 6 * time.Second, true, "disk full"},
	} {
		synctest.Test(t, func(t *testing.T) {
			var f failures
			for range c.failing / time.Second {
				f.add(c.cause)
				time.Sleep(time.Second) // on the simulated clock of synctest
			}
			if got := f.refusal(c.started); got != c.want {
				t.Errorf("%s: got refusal %q, want %q", name, got, c.want)
			}
		})
	}
}
