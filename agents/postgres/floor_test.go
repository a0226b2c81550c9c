//go:build servers

package postgres_test

import "testing"

// The standbys miss a single commit, which silence follows. The primary's machine fails when that commit is older than
// max_loss.
func TestStaleStandbysWaitForPrimary(t *testing.T) {
	c := startCluster(t, nil, "--replication", "async", "max_loss=3s")
	old := c.primary()
	c.awaitRows("")
	old.stallReplication()
	old.exec("insert into t values ('acknowledged')")
	for _, m := range c.others(old) {
		c.AwaitOutput("events --kind copy-stale", "the copy on "+m.Name+" lags")
	}
	old.Kill()
	c.AwaitOutput("status", "would lose the writes from offset", "--accept-data-loss")

	old.start()
	c.awaitRows("acknowledged")
}
