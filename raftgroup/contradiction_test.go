package raftgroup

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// restored returns a cluster of three nodes. Nodes 1 and 3 have acknowledged entries that node 2 lacks, and the disk of
// node 3 was then restored to an earlier state. All nodes are down.
func restored(t *testing.T) *world {
	t.Helper()
	w := newWorld(1)
	for id := range base.NodeID(3) {
		w.addNode(id + 1)
	}
	w.place(descriptor(1, 1, 2, 3))
	for _, n := range w.sorted() {
		w.start(n)
	}
	w.run(5 * time.Second)
	one, two, three := w.nodes[1], w.nodes[2], w.nodes[3]
	copied := three.disk.synced[1].clone()
	w.crash(two)
	w.run(5 * time.Second)
	for range 5 {
		w.propose(w.leader(1), 1, "acknowledged", nil)
		w.run(time.Second)
	}
	if a, b := len(one.disk.synced[1].commands), len(three.disk.synced[1].commands); a == 0 || a != b {
		t.Fatalf("nodes 1 and 3 have applied %d and %d commands, want equal numbers", a, b)
	}
	w.crash(three)
	w.crash(one)
	three.disk.synced[1], three.disk.written[1] = copied, copied.clone()
	return w
}

func wantContradiction(t *testing.T, n *testNode, words string) {
	t.Helper()
	var c *Contradiction
	if !errors.As(n.fatal, &c) || !strings.Contains(c.What, words) {
		t.Errorf("n%d: got %v, want a contradiction with %q", n.id, n.fatal, words)
	}
}

// TestFollowerThatLostEntriesStops: a leader relies on entries that a follower has acknowledged, but lost.
func TestFollowerThatLostEntriesStops(t *testing.T) {
	w := restored(t)
	w.start(w.nodes[1])
	w.start(w.nodes[2])
	w.run(5 * time.Second)
	l := w.leader(1)
	three := w.nodes[3]
	good := w.nodes[1].disk.synced[1].clone()
	good.id = 3
	old := three.disk.written[1]
	three.disk.synced[1], three.disk.written[1] = good, good.clone()
	w.start(three)
	w.run(5 * time.Second) // the leader learns the state of node 3
	w.crash(three)
	three.disk.synced[1], three.disk.written[1] = old, old.clone()
	w.start(three)
	w.run(5 * time.Second)
	wantContradiction(t, three, "out of range")
	if l.fatal != nil || w.nodes[2].fatal != nil {
		t.Errorf("got errors on the other nodes: %v, %v", l.fatal, w.nodes[2].fatal)
	}
}

// TestReplicaStopsWhenTheLeaderDeniesCommittedEntries: nodes 2 and 3 elect a leader without committed entries. Then
// node 1, which has them, returns.
func TestReplicaStopsWhenTheLeaderDeniesCommittedEntries(t *testing.T) {
	w := restored(t)
	acknowledged := len(w.nodes[1].disk.synced[1].commands)
	w.start(w.nodes[2])
	w.start(w.nodes[3])
	w.run(5 * time.Second)
	w.propose(w.leader(1), 1, "instead", nil)
	w.run(time.Second)
	w.start(w.nodes[1])
	w.run(5 * time.Second)
	wantContradiction(t, w.nodes[1], "committed here")
	if got := w.nodes[1].disk.synced[1].commands; len(got) != acknowledged {
		t.Errorf("node 1 has %v after it stopped, want what it had acknowledged", got)
	}
}
