package e2e

import "testing"

// The commands that explain an outage must not need what has failed: first the leader of a shard, then the quorum of
// Cairn's own ranges.
func TestDiagnosisNeedsNoLeader(t *testing.T) {
	t.Parallel()
	c := startDatabase(t, "orders", "orders", "orders", "orders", "orders")
	c.awaitOutput(`(?m)(^r[23] .*( +db\d){5}\n){2}`, "range ls") // meta and sys
	c.wantOutput("exit 0", "policy set balance=off")
	c.wantOutput("exit 0", "shard-group create orders --shards 2 --wait")
	c.awaitOutput("exit 0", "shard move orders/0 --to db1,db4,db5 --wait")
	c.awaitOutput("exit 0", "shard move orders/1 --to db1,db2,db5 --leader db1 --wait")

	c.procs[3].kill()
	c.procs[4].kill()
	const outage = `outage +no majority: 1 of 3 copies are reachable; no answer from db[45], db[45]\n`
	c.awaitOutput(outage+`scheduler +db`, "shard why orders/0")
	c.awaitOutput(`orders/0 has no leader.*no answer from db[45], db[45].*\nexit 1`, "shard transfer orders/0 --to db1")
	c.awaitOutput(`db5 does not respond.*\nexit 1`, "shard transfer orders/1 --to db5 --dry-run")

	c.procs[2].kill()
	for command, pattern := range map[string]string{
		"shard why orders/0": outage + `scheduler +none`,
		"shard-group ls":     `orders +2`,
		"range ls":           `orders/1`,
		"op ls --all":        `orders/1`,
		"policy show":        `balance +off`,
		"config ls":          `DOCUMENT`,
		"upgrade status":     `without a quorum`,
	} {
		c.awaitOutput(`warning: .* may be out of date`, command) // until then, the last leader's lease makes it current
		c.awaitOutput(`(?s)`+pattern+`.*exit 0`, command)
	}
}
