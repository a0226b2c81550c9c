package raftgroup

import (
	"slices"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/internal/base"
)

const takenTombstone = base.ReplicaID(1) << 62

// takeOver changes a node's store like the batch that applies a merge: it deletes the descriptor, and writes a
// tombstone.
func takeOver(n *testNode, id base.RangeID) Admin {
	r := n.disk.written[id]
	d := r.desc
	r.desc = nil
	n.disk.tombstones[id] = takenTombstone
	if s := n.disk.synced[id]; s != nil {
		s.desc = nil
	}
	return Admin{Range: id, Subsumed: &Subsumed{Descriptor: d, Tombstone: takenTombstone}}
}

// sendWakingMessages sends all kinds of messages that create or wake a replica. No replica may be created.
func (l *loneLoop) sendWakingMessages() {
	l.t.Helper()
	for _, m := range []*raftpb.Message{
		msgHeartbeat(9),
		msgApp(9, 6, 11, 12, 11),
		msgVote(9, 9, 20),
		msgPreVote(9, 9, 20),
		{Type: raftpb.MsgTimeoutNow.Enum(), Term: new(uint64(9))},
	} {
		eff := l.step(Events{Messages: []Message{message(3, m)}})
		if l.node.loop.groups[testRange] != nil || len(eff.Appends) > 0 {
			l.t.Fatalf("%s creates a replica: %+v", m.GetType(), eff.Appends)
		}
		for _, out := range eff.Messages {
			if out.Raft != nil && out.Raft.GetType() == raftpb.MsgVoteResp && !out.Raft.GetReject() {
				l.t.Fatal("a subsumed replica votes")
			}
		}
	}
	ask := Message{
		Range:       testRange,
		FromNode:    3,
		ToNode:      1,
		FromReplica: 3,
		ToReplica:   1,
		Fortify:     &FortifyMessage{Kind: FortifyRequest, Term: 9},
	}
	eff := l.step(Events{
		Messages:  []Message{ask},
		Proposals: []Proposal{{Range: testRange, ID: ProposalID{1, 99}, Data: []byte("x")}},
		Reads:     []Read{{Range: testRange, ID: 99}},
	})
	if l.node.loop.groups[testRange] != nil || len(eff.Failed) != 1 ||
		len(eff.ReadsReady) != 1 || eff.ReadsReady[0].Err == nil {
		l.t.Fatalf("the loop accepts requests for a subsumed replica: failed %v, read %v", eff.Failed, eff.ReadsReady)
	}
	if ids := l.node.loop.Ranges(); len(ids) > 0 {
		l.t.Fatalf("got ranges %v in the loop, want none", ids)
	}
}

// checkDestroyed verifies the effects of a replica's destruction.
func checkDestroyed(t *testing.T, eff *Effects) {
	t.Helper()
	if len(eff.Appends) != 1 || eff.Appends[0].Destroy != takenTombstone || eff.Appends[0].Range != testRange {
		t.Errorf("got appends %+v, want none", eff.Appends)
	}
	if n := len(eff.Changes); n == 0 || !eff.Changes[n-1].Destroyed || eff.Changes[n-1].Descriptor == nil {
		t.Errorf("got changes %+v, want one", eff.Changes)
	}
}

// TestSubsumedReplicaIsDestroyed: a replica whose range was subsumed is destroyed at once, in any role. Its waiting
// clients are told to retry elsewhere, because proposals after the freeze had no effect. Otherwise they would time out,
// or get an ambiguous outcome.
func TestSubsumedReplicaIsDestroyed(t *testing.T) {
	for _, leading := range []bool{true, false} {
		l := newLone(t, nil)
		if leading {
			l.lead()
			l.propose(12)
		} else {
			l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 11, 11))}})
			l.step(l.durable())
		}
		l.step(Events{Reads: []Read{{Range: testRange, ID: 7}}})
		eff := l.step(Events{Admin: []Admin{takeOver(l.node, testRange)}})
		checkDestroyed(t, eff)
		if got := proposalOutcomes(eff.Failed); leading && !slices.Equal(got, []string{"12 moved"}) {
			t.Errorf("got outcomes of proposals %v", got)
		}
		if len(eff.ReadsReady) != 1 || eff.ReadsReady[0].ID != 7 || eff.ReadsReady[0].Err == nil {
			t.Errorf("leading %v: got outcomes of reads %+v", leading, eff.ReadsReady)
		}
		l.sendWakingMessages()
		if eff := l.step(Events{
			Admin: []Admin{
				{
					Range:    testRange,
					Subsumed: &Subsumed{Descriptor: descriptor(testRange, 1, 2, 3), Tombstone: takenTombstone},
				},
			},
		}); len(eff.Appends)+len(eff.Changes) > 0 {
			t.Errorf("got further changes %+v after the end", eff.Changes)
		}
	}
}

// The driver may have skipped the last write of a subsumed replica.
func TestSubsumedReplicaAcknowledgesNothing(t *testing.T) {
	l := newLone(t, nil)
	l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 11, 11))}})
	ev := l.durable()
	ev.Admin = []Admin{takeOver(l.node, testRange)}
	if eff := l.step(ev); len(eff.Messages) > 0 {
		t.Errorf("got messages %+v, want none", eff.Messages)
	}
}

// TestSubsumedReplicaIsNotRecreatedInSameStep: messages in the step in which a replica is destroyed do not create
// it again, although the store does not show its end yet.
func TestSubsumedReplicaIsNotRecreatedInSameStep(t *testing.T) {
	l := newLone(t, nil)
	l.lead()
	end := takeOver(l.node, testRange)
	delete(l.node.disk.tombstones, testRange) // as if the store lags
	ev := Events{Admin: []Admin{end, {Range: testRange, Start: true}}, Messages: []Message{message(3, msgHeartbeat(9))}}
	eff := l.step(ev)
	checkDestroyed(t, eff)
	if l.node.loop.groups[testRange] != nil {
		t.Error("the replica was created again")
	}
}

// TestSubsumedReplicaIsDeletedAtStart: if a node stops between a merge and the end of the right range's
// replica, its store still has the replica's Raft state, below the tombstone. On start, the loop deletes it. Otherwise,
// a replica without a descriptor would vote, and receive a snapshot with keys of another range.
func TestSubsumedReplicaIsDeletedAtStart(t *testing.T) {
	l := newLone(t, nil)
	l.lead()
	takeOver(l.node, testRange)
	l.world.start(l.node)
	l.node.events = Events{}
	eff := l.step(Events{Admin: []Admin{{Range: testRange, Start: true}}})
	if len(eff.Appends) != 1 || eff.Appends[0].Destroy != takenTombstone ||
		len(l.node.loop.Ranges()) > 0 || len(eff.Messages) > 0 {
		t.Fatalf("got appends %+v and ranges %v in the loop", eff.Appends, l.node.loop.Ranges())
	}
	if l.node.disk.written[testRange] != nil {
		t.Error("Raft state is left on the disk")
	}
	l.sendWakingMessages()
}

// TestSubsumedReplicaIsDeletedByMessage: a message that arrives before the replica is started has the same
// effect.
func TestSubsumedReplicaIsDeletedByMessage(t *testing.T) {
	l := newLone(t, nil)
	takeOver(l.node, testRange)
	l.world.start(l.node)
	l.node.events = Events{}
	eff := l.step(Events{Messages: []Message{message(3, msgHeartbeat(9))}})
	if len(eff.Appends) != 1 || eff.Appends[0].Destroy != takenTombstone || len(l.node.loop.Ranges()) > 0 {
		t.Fatalf("got appends %+v and ranges %v in the loop", eff.Appends, l.node.loop.Ranges())
	}
	l.sendWakingMessages()
}

// TestSubsumedHibernatedReplicaIsDestroyed: hibernated replicas are destroyed as well, on the leader's node and on
// others. A message that arrives after the merge was applied, but before the loop is notified, does not wake a replica
// whose state is deleted.
func TestSubsumedHibernatedReplicaIsDestroyed(t *testing.T) {
	w := newLeaseWorld(t, func(c *Config) { c.HibernateAfter = 3 * time.Second })
	w.run(20 * time.Second)
	leader := w.leader(leaseRange)
	leaders := leader.loop.leaders
	for _, n := range w.sorted() {
		if n.loop.hibernated[leaseRange] == nil {
			t.Fatalf("n%d: the replica did not hibernate", n.id)
		}
		end := takeOver(n, leaseRange)
		m := Message{
			Range:       leaseRange,
			FromNode:    9,
			FromReplica: 9,
			ToNode:      n.id,
			ToReplica:   n.loop.hibernated[leaseRange].replica,
		}
		for _, raft := range []*raftpb.Message{msgHeartbeat(99), msgVote(99, 99, 99)} {
			m.Raft = raft
			m.Raft.From, m.Raft.To = new(uint64(9)), new(uint64(m.ToReplica))
			n.events.Messages = append(n.events.Messages, m)
		}
		w.propose(n, leaseRange, "late", nil)
		n.events.Reads = append(n.events.Reads, Read{Range: leaseRange, ID: 5})
		w.step(n)
		if n.loop.groups[leaseRange] != nil {
			t.Fatalf("n%d: the replica is awake", n.id)
		}
		n.events.Admin = append(n.events.Admin, end)
		w.step(n)
		if _, ok := n.loop.Status(leaseRange); ok || len(n.loop.Ranges()) > 0 || n.disk.written[leaseRange] != nil {
			t.Errorf("n%d: got ranges %v in the loop, want none", n.id, n.loop.Ranges())
		}
		if c := n.lastChange[leaseRange]; !c.Destroyed || c.Descriptor == nil {
			t.Errorf("n%d: got changes %+v", n.id, c)
		}
		if n.disk.tombstones[leaseRange] != takenTombstone {
			t.Errorf("n%d: got tombstone %d", n.id, n.disk.tombstones[leaseRange])
		}
	}
	if leader.loop.leaders != leaders-1 {
		t.Errorf("got %d leaders, want one less than %d", leader.loop.leaders, leaders)
	}
	w.run(2 * time.Second)
	if l := w.leader(leaseRange); l != nil {
		t.Errorf("n%d still leads the range", l.id)
	}
}
