package raftgroup

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/internal/base"
)

const bornRange = base.RangeID(40)

// applySplit creates a node's replica of a range as a split would. It keeps an existing HardState.
func (w *world) applySplit(n *testNode, campaign bool) {
	d := descriptor(bornRange, 1, 2, 3)
	before := n.disk.written[bornRange]
	w.placeOn(n, d)
	if before != nil {
		n.disk.written[bornRange].hard = before.hard
	}
	n.events.Admin = append(n.events.Admin, Admin{Range: bornRange, Initialized: true, Split: true, Campaign: campaign})
}

// TestSplitRangeElectsLeaderAtOnce: the new range of a split has a leader as soon as a second node has applied the
// split, because the candidate's early vote request was kept. Otherwise, the range waits for an election timeout.
func TestSplitRangeElectsLeaderAtOnce(t *testing.T) {
	w := newWorld(3)
	for id := range base.NodeID(3) {
		w.start(w.addNode(id + 1))
	}
	w.applySplit(w.nodes[1], true)
	w.run(time.Millisecond)
	if l := w.leader(bornRange); l != nil {
		t.Fatalf("n%d leads, although no other node has the range", l.id)
	}
	w.run(20 * time.Millisecond)
	w.applySplit(w.nodes[2], false)
	w.run(time.Millisecond)
	if l := w.leader(bornRange); l == nil || l.id != 1 {
		t.Errorf("no leader:\n%s", w.trace.String())
	}
	w.applySplit(w.nodes[3], false)
	w.run(time.Second)
	if st, ok := w.nodes[3].loop.Status(bornRange); !ok || st.Leader != 1 {
		t.Errorf("third replica: %+v\n%s", st, w.trace.String())
	}
}

// TestLeaderWaitsForLateSplit: a node that applies a split late gets the new range from its own data. A snapshot would
// copy the whole range, and the node would get no entries meanwhile. Only a node that never applies the split gets one.
func TestLeaderWaitsForLateSplit(t *testing.T) {
	for name, applies := range map[string]bool{"late": true, "never": false} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(3)
			for id := range base.NodeID(3) {
				w.start(w.addNode(id + 1))
			}
			w.applySplit(w.nodes[1], true)
			w.applySplit(w.nodes[2], false)
			w.run(time.Second)
			if applies {
				w.applySplit(w.nodes[3], false)
				w.run(time.Second)
			} else {
				w.run(5 * time.Second)
			}
			leader, third := w.nodes[1].loop.group(bornRange), w.nodes[3].loop.group(bornRange)
			if got, want := third.applied, leader.applied; got != want {
				t.Errorf("the third replica has applied %d, want %d\n%s", got, want, w.trace.String())
			}
			if sent := strings.Contains(w.trace.String(), "snapshot"); sent == applies {
				t.Errorf("a snapshot was sent: got %t, want %t\n%s", sent, !applies, w.trace.String())
			}
		})
	}
}

// TestSplitRangeIsLedIfOthersSkippedSplit: two of three nodes never apply the split, because a snapshot has skipped it.
// After repeated vote requests they vote nevertheless, and the leader sends them snapshots. Otherwise, the range would
// never have a leader.
func TestSplitRangeIsLedIfOthersSkippedSplit(t *testing.T) {
	w := newWorld(7)
	for id := range base.NodeID(3) {
		w.start(w.addNode(id + 1))
	}
	w.applySplit(w.nodes[1], true)
	w.run(2 * time.Second)
	if l := w.leader(bornRange); l != nil {
		t.Fatalf("n%d leads before the others had time to apply the split", l.id)
	}
	w.run(20 * time.Second)
	if l := w.leader(bornRange); l == nil || l.id != 1 {
		t.Fatalf("no leader:\n%s", w.trace.String())
	}
	for id, n := range w.nodes {
		if st, ok := n.loop.Status(bornRange); !ok || st.Leader != 1 {
			t.Errorf("n%d: got status %+v", id, st)
		}
	}
}

// TestEarlyVoteRequestsAreLimited: vote requests that wait for a split are dropped when their candidate has stopped
// waiting, and their number is limited.
func TestEarlyVoteRequestsAreLimited(t *testing.T) {
	l := newLone(t, nil)
	ask := func(id base.RangeID) {
		m := message(2, &raftpb.Message{
			Type:    raftpb.MsgPreVote.Enum(),
			Term:    new(uint64(6)),
			LogTerm: new(uint64(5)),
			Index:   new(uint64(10)),
		})
		m.Range = id
		l.step(Events{Messages: []Message{m}})
	}
	for i := range maxEarlyVotes + 10 {
		ask(100 + base.RangeID(i))
	}
	if n := len(l.node.loop.earlyVotes); n != maxEarlyVotes {
		t.Errorf("got %d kept vote requests", n)
	}
	l.world.now = l.world.now.Add(deferredVoteTTL)
	ask(9000)
	if n := len(l.node.loop.earlyVotes); n != 1 {
		t.Errorf("got %d kept vote requests after a second, want none", n)
	}
}

// TestSplitReplacesUninitializedReplica: a leader's message has created an empty replica before the split was applied
// here. The replica that the split creates replaces it, and keeps its term and vote. Responses that depend on writes in
// progress still wait for these. Otherwise, the replica votes twice in a term, or stays empty until it gets an
// unnecessary snapshot.
func TestSplitReplacesUninitializedReplica(t *testing.T) {
	w := newWorld(4)
	w.addNode(2).stopped = true
	w.addNode(3).stopped = true
	n := w.addNode(1)
	w.start(n)
	l := &loneLoop{t: t, world: w, node: n}
	heartbeat := message(2, &raftpb.Message{
		Type:   raftpb.MsgHeartbeat.Enum(),
		Term:   new(uint64(7)),
		Commit: new(uint64(0)),
	})
	heartbeat.Range = bornRange
	l.step(Events{Messages: []Message{heartbeat}}) // its term is being written
	old := n.loop.groups[bornRange]
	if old == nil || old.log.desc != nil || old.term != 7 {
		t.Fatalf("no uninitialized replica: %+v", old)
	}
	w.applySplit(n, false)
	eff := l.step(n.events)
	n.events = Events{}
	g := n.loop.groups[bornRange]
	if g == old || g.log.desc == nil || g.term != 7 || g.applied != 10 ||
		g.nodes[2] != 2 || !old.destroyed || len(eff.Failed) > 0 {
		t.Fatalf("the replica was not replaced: %+v", g)
	}
	vote := message(3, msgVote(7, 6, 20))
	vote.Range = bornRange
	g.rawNode.ForgetLeader()
	eff = l.step(Events{Messages: []Message{vote}})
	if len(eff.Messages) > 0 {
		t.Errorf("sent before it is durable: %v", sentMessages(eff))
	}
	eff = l.step(l.durable())
	if len(eff.Messages) == 0 {
		t.Error("no message after it is durable")
	}
	l.step(Events{Admin: []Admin{{Range: bornRange, Initialized: true}}})
	if n.loop.groups[bornRange] != g {
		t.Error("the replica was replaced twice")
	}
}

// TestSplitKeepsNewerReplica: creating a replica that was already removed does not affect its successor on the
// node.
func TestSplitKeepsNewerReplica(t *testing.T) {
	w := newWorld(5)
	w.addNode(2).stopped = true
	n := w.addNode(1)
	w.start(n)
	l := &loneLoop{t: t, world: w, node: n}
	heartbeat := message(2, &raftpb.Message{
		Type:   raftpb.MsgHeartbeat.Enum(),
		Term:   new(uint64(7)),
		Commit: new(uint64(0)),
	})
	heartbeat.Range, heartbeat.ToReplica, heartbeat.Raft.To = bornRange, 4, new(uint64(4))
	l.step(Events{Messages: []Message{heartbeat}})
	g := n.loop.groups[bornRange]
	l.step(Events{Admin: []Admin{{Range: bornRange, Initialized: true, Campaign: true}}})
	if n.loop.groups[bornRange] != g || g.replica != 4 || g.role != 0 {
		t.Errorf("got %+v, want the newer replica", n.loop.groups[bornRange])
	}
}

// TestRemovedFollowerIsReleasedAfterLostGrant: a follower whose FortifyGrant was lost gets a release when it is removed
// from the range, because it may be fortified and no other node sends to it. Otherwise, it keeps its replica for as
// long as the nodes support each other (simulator, seed 349).
func TestRemovedFollowerIsReleasedAfterLostGrant(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	f := w.others(l)[0]
	lg, g := l.loop.group(leaseRange), f.loop.group(leaseRange)
	delete(lg.lease.fortifications, g.replica)
	if !g.fortification.live {
		t.Fatal("the follower is not fortified")
	}
	d := proto.CloneOf(lg.log.desc)
	kept := d.Replicas[:0]
	for _, r := range d.Replicas {
		if base.ReplicaID(r.ReplicaId) != g.replica {
			kept = append(kept, r)
		}
	}
	d.Replicas, d.Generation = kept, d.Generation+1
	l.loop.releaseRemoved(lg, d)
	l.wake = w.now
	w.run(time.Second)
	if f.loop.group(leaseRange) != nil {
		t.Errorf("n%d still has the replica:\n%s", f.id, w.trace.String())
	}
}
