package e2e

import (
	"fmt"
	"strings"
	"testing"
)

// startTopology starts one node for each description, such as "db1 zone=a" or "w1 region=eu,zone=c". A node whose name
// begins with db embeds the sample database for the group orders. The others are plain nodes without a database.
func startTopology(t *testing.T, nodes ...string) *cluster {
	t.Helper()
	if out, err := buildShardKV(); err != nil {
		t.Fatalf("build shardkv: %v\n%s", err, out)
	}
	c, n := &cluster{t: t}, len(nodes)
	addrs := freeAddrs(t, 2*n)
	for i, node := range nodes {
		name, locality, _ := strings.Cut(node, " ")
		p := newProc(t, name, addrs[i], "--bootstrap-expect", fmt.Sprint(n))
		if strings.HasPrefix(name, "db") {
			p.exe = shardKV()
			p.args = []string{"serve", "--dir", p.store, "--group", "orders", "--cairn", p.addr, "--listen", addrs[n+i]}
		}
		p.args = append(p.args, "--name", name, "--locality", locality, "--join", strings.Join(addrs[:n], ","))
		p.start()
		c.procs = append(c.procs, p)
	}
	c.waitReplicated(3)
	c.awaitOutput(fmt.Sprintf(`(?s)(active.*){%d}`, n), "status")
	return c
}
