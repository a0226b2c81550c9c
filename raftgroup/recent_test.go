package raftgroup

import "testing"

// With a thousand ranges, caches of entries that no replica needs would take hundreds of megabytes.
func TestReplicatedEntriesLeaveTheCache(t *testing.T) {
	w := newLeaseWorld(t, nil)
	leader := w.leader(leaseRange)
	for range 5 {
		w.propose(leader, leaseRange, "x", nil)
		for w.settle() {
		}
		if len(leader.loop.groups[leaseRange].log.recent.entries) == 0 {
			t.Fatal("the leader has dropped an entry before it checked that all followers have it")
		}
		w.run(3 * TickInterval / 2)
		for _, n := range w.sorted() {
			if g := n.loop.groups[leaseRange]; g != nil && len(g.log.recent.entries) != 0 {
				t.Fatalf("%s: got %d cached entries, want none", n.id, len(g.log.recent.entries))
			}
		}
	}
}
