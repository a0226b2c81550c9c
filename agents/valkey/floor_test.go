//go:build servers

package valkey_test

import (
	"errors"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// The replicas are cut off for longer than max_loss, and then the primary's agent dies beside its healthy server.
//
//test:ci
func TestStaleReplicasWaitForPrimary(t *testing.T) {
	c := newCluster(t, 3)
	c.start()
	c.create("max_loss=3s")
	old := c.settle(0)
	w := c.startWriter()
	pid := old.pids("valkey/0/server.pid")
	reports := 0
	leaveReplicasBehind := func() {
		old.agent("cli", "--", "acl", "setuser", replicationUserOf(old), "off")
		old.agent("cli", "--", "client", "kill", "type", "replica")
		reports += 2
		c.Await("the reports of both stale replicas", func() error {
			if out := c.Cairn("events", "--kind", "copy-stale"); strings.Count(out, "lags by") < reports {
				return errors.New(out)
			}
			return nil
		})
	}
	wantSamePrimary := func() {
		if got := c.settle(0); got != old || !slices.Equal(old.pids("valkey/0/server.pid"), pid) {
			t.Errorf("got the primary on %s, want the same server as before on %s", got.Name, old.Name)
		}
		w.awaitProgress()
	}

	leaveReplicasBehind()
	old.Signal(rig.Agent, syscall.SIGKILL) // its node starts it again
	wantSamePrimary()

	if !t.Failed() {
		leaveReplicasBehind()
		resume := old.Suspend(rig.Agent)
		c.AwaitOutput("status", "would lose the writes from offset", "cairn shard recover valkey/0 --accept-data-loss")
		resume()
		wantSamePrimary()
	}
	w.wantAll()
}
