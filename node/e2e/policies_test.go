package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/policytable"
)

// checkPolicies holds a group to a column of docs/reference/policy-support.md.
func (c *cluster) checkPolicies(group, storage string) {
	c.t.Helper()
	policytable.Check(c.t, storage, policytable.Group{
		Name: group,
		Run: func(args ...string) (string, bool) {
			out, code := cairnAt(c.alive()[0], args...)
			return out, code == 0
		},
		AwaitStatus: func(text string) { c.awaitOutput(text, "status") },
	})
}

func TestPoliciesOfSampleDatabaseAreRefused(t *testing.T) {
	t.Parallel()
	c := startDatabase(t, "orders", "orders", "orders")
	c.wantOutput("(?s)does not obey full_backups.*exit 1", "shard-group create orders --shards 1 full_backups=@daily")
	c.wantOutput("exit 0", "shard-group create orders --partition hash --wait")
	c.checkPolicies("orders", "shardkv")
}

func TestPoliciesOfOwnersAreRefused(t *testing.T) {
	t.Parallel()
	keys := filepath.Join(t.TempDir(), "keys") // makes the group partitioned
	mustDo(t, os.WriteFile(keys, nil, 0o600))
	s := newService(t, 3, 3, 1, "--every 1s --keys "+keys)
	s.start(s.procs...)
	s.awaitOutput("exit 0", "shard-group show jobs")
	s.checkPolicies("jobs", "No data")
}

func TestPoliciesOfSevenMethodsAreObeyedOrRefused(t *testing.T) {
	t.Parallel()
	const n = 4
	c, addrs, dir := &cluster{t: t}, freeAddrs(t, 2*n), shortDir(t)
	socket := func(i int) string { return filepath.Join(dir, fmt.Sprint("agent", i)) }
	for i := range n {
		name := fmt.Sprint("db", i+1)
		p := newProc(t, name, addrs[i], "--name", name, "--bootstrap-expect", fmt.Sprint(n),
			"--join", strings.Join(addrs[:n], ","), "--agent", "group=orders,socket="+socket(i)+",endpoint="+addrs[n+i])
		p.start()
		c.procs = append(c.procs, p)
	}
	c.waitReplicated(3)

	// Nothing is known about the storage before an agent has attached.
	c.awaitOutput("exit 0", "shard-group create orders --shards 1 full_backups=@daily")
	for i := range n {
		serveOldAgent(t, socket(i), addrs[n+i])
	}
	c.awaitOutput("note: the group orders does not obey full_backups, because its storage takes no backups", "status")
	c.awaitOutput("exit 0", "shard-group drop orders --yes-delete-all-of orders --force")

	c.awaitOutput("(?s)omit --partition.*exit 1", "shard-group create orders --partition hash --dry-run")
	c.wantOutput("(?s)does not obey witnesses.*exit 1", "shard-group create orders --shards 1 witnesses=1")
	c.awaitOutput("exit 0", "shard-group create orders --shards 1 --wait")
	c.checkPolicies("orders", "Seven methods")
	c.wantOutput("exit 0", "policy set orders observers=1")
	c.awaitOutput(`observer +caught up`, "shard show orders/0")
}
