package e2e

import (
	"flag"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/linearizability/virtual"
	"github.com/cairndb/cairn/shard"
)

var manyShards = flag.Int("shards", 300, "the number of shards in TestStatusAndFailoverWithManyShards")

// measuresManyShards reports whether the run is a measurement, which needs the CPU time.
func measuresManyShards() bool { return *manyShards >= 1000 }

// withoutExpensiveChecks returns the sources that turn off those assertions whose time grows with the number of shards.
func withoutExpensiveChecks(t *testing.T, root string) map[string]string {
	path := filepath.Join(root, virtual.ExpensiveFile)
	text, err := os.ReadFile(path)
	mustDo(t, err)
	return map[string]string{path: string(text)}
}

// usedCPU is the CPU time of the whole simulation so far, in nanoseconds. It stays 0 unless sampleCPU runs.
var usedCPU atomic.Int64

// sampleCPU keeps usedCPU current. It must be started outside the simulation, in which computing takes no time.
func sampleCPU() {
	for range time.Tick(10 * time.Millisecond) {
		var used syscall.Rusage
		_ = syscall.Getrusage(syscall.RUSAGE_SELF, &used) // fails only for invalid arguments
		usedCPU.Store(used.Utime.Nano() + used.Stime.Nano())
	}
}

// With the flag -shards, this test is a measurement for docs/explanation/performance.md. Virtual time shows the waits
// for disks, links and timers. The CPU time is that of all six nodes and the clients.
func TestStatusAndFailoverWithManyShards(t *testing.T) {
	needMachines(t)
	measure := func(what string, f func()) {
		began, cpu := time.Now(), usedCPU.Load()
		f()
		took := time.Since(began)
		t.Logf("%s: %s, and %s of CPU time",
			what, took.Round(time.Millisecond), time.Duration(usedCPU.Load()-cpu).Round(time.Millisecond))
	}
	var c *sites
	measure("creation", func() { c = startSites(t, 6, *manyShards, false /* agents */) })
	routes, err := c.cairnClient(client.Config{}).ShardMap(t.Context(), "orders", "")
	mustDo(t, err)
	defer routes.Close()
	c.awaitGreen()
	<-time.After(time.Minute) // the idle shards hibernate
	measure("status", func() { c.wantOutput("No problems found", "status") })

	victim := c.procs[5]
	isStranded := func(id shard.ID) bool {
		leader := routes.Route(id).Leader.Endpoint
		return leader == "" || strings.HasPrefix(leader, c.machines[victim].IP.String()+":")
	}
	var stranded []shard.ID
	for id := range shard.ID(*manyShards) {
		if isStranded(id) {
			stranded = append(stranded, id)
		}
	}
	if len(stranded) < *manyShards/10 {
		t.Fatalf("%s leads %d of %d shards, want about a sixth", victim.name, len(stranded), *manyShards)
	}
	t.Logf("%s leads %d shards", victim.name, len(stranded))
	const limit = 10 * time.Second
	measure("failover, until a client knows all new leaders", func() {
		victim.kill()
		for began := time.Now(); len(stranded) > 0; <-time.After(10 * time.Millisecond) {
			if time.Since(began) > limit {
				t.Fatalf("%d shards have no new leader after %s", len(stranded), limit)
			}
			stranded = slices.DeleteFunc(stranded, func(id shard.ID) bool { return !isStranded(id) })
		}
	})
	const missing = "only 2 of 3 copies work"
	<-time.After(15 * time.Second) // until the node is suspect, and the new leaders have reported
	c.awaitOutput(missing, "status")
	measure("status without the node", func() { c.wantOutput(missing, "status") })
}
