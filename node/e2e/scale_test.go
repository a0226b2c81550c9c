package e2e

import (
	"flag"
	"slices"
	"testing"
	"time"
)

var (
	scaleNodes = flag.Int("nodes", 18, "the size of the cluster in TestTrafficPerNodeIsBounded")
	calmFor    = flag.Duration("calm-for", 0, "run TestOverloadDoesNotSustainItself, and watch its cluster for so long")
)

const shardsPerNode = 20

// awaitRest waits until no range has had an election for some time, and returns the sum of all terms.
func (c *sites) awaitRest() (terms uint64) {
	for range 30 {
		before := terms
		_, terms = c.leaders(c.procs[0])
		if terms == before {
			return terms
		}
		<-time.After(20 * time.Second)
	}
	c.t.Fatal("elections do not end")
	return 0
}

// The limits hold for any number of nodes. The flag -nodes sets that number.
func TestTrafficPerNodeIsBounded(t *testing.T) {
	needMachines(t)
	const window = 20 * time.Second
	c := startSites(t, *scaleNodes, shardsPerNode**scaleNodes, false)
	c.awaitRest()
	<-time.After(2 * window) // until idle connections are closed, and only schedulers get the health of all nodes
	read := func() (totals [][2]int) {
		for _, p := range c.procs {
			totals = append(totals, [2]int{c.machines[p].SentSegments, c.machines[p].SentBytes})
		}
		return totals
	}
	before := read()
	<-time.After(window)
	var segments, bytes, connections []int
	for i, after := range read() {
		segments = append(segments, (after[0]-before[i][0])/int(window.Seconds()))
		bytes = append(bytes, (after[1]-before[i][1])/int(window.Seconds()))
		connections = append(connections, c.machines[c.procs[i]].Connections())
	}
	check := func(what string, values []int, limit int) {
		slices.Sort(values)
		median := values[len(values)/2]
		t.Logf("%s per node: median %d, the highest three %v",
			what, median, values[len(values)-3:])
		if median > limit {
			t.Errorf("%s: want a median of at most %d", what, limit)
		}
	}
	check("writes to the network/s", segments, 120)
	check("bytes/s", bytes, 6000)
	check("connections", connections, 200)
}

// 24 nodes with 480 shards share the cores of this machine, first alone, and then with three hogs for each process.
func TestOverloadDoesNotSustainItself(t *testing.T) {
	if *calmFor == 0 {
		t.Skip("set -calm-for")
	}
	const nodes = 24
	start := time.Now()
	c := startSites(t, nodes, shardsPerNode*nodes, false)
	t.Logf("all shards serve after %s", time.Since(start))
	formed := c.awaitRest()
	<-time.After(*calmFor)
	_, calm := c.leaders(c.procs[0])
	t.Logf("%d elections in %s", calm-formed, *calmFor)
	if calm != formed {
		t.Error("want no election")
	}
	var hogs []*proc
	for range 3 * nodes {
		hogs = append(hogs, c.background("sha256sum", "/dev/zero"))
	}
	<-time.After(time.Minute)
	for _, hog := range hogs {
		hog.kill()
	}
	start = time.Now()
	c.awaitOutput(", 0 without a leader", "shard-group show orders")
	took := time.Since(start)
	t.Logf("after the overload, all shards are led within %s; %d elections", took, c.awaitRest()-calm)
}
