package raftgroup

import (
	"errors"
	"slices"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Each of these tests checks one safety rule of the loop, and names the consequence of a violation. They drive a single
// loop, whose peers are simulated by the test, and check its effects.

// TestMessagesWaitForDurability: votes and acknowledged entries are durable before the message is sent.
// Otherwise, after a crash, a replica votes twice in a term, or a committed entry is lost.
func TestMessagesWaitForDurability(t *testing.T) {
	l := newLone(t, nil)
	eff := l.step(Events{Messages: []Message{message(2, msgVote(6, 5, 10))}})
	if h := eff.Appends[0].HardState; h.GetTerm() != 6 || h.GetVote() != 2 || len(eff.Messages) > 0 {
		t.Fatalf("the vote is written as %v; sent before that: %v", h, eff.Messages)
	}
	vote := eff.Seq
	// More messages arrive while the vote is being written.
	eff = l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 12, 10))}})
	first := eff.Seq
	if len(eff.Messages) > 0 {
		t.Fatalf("sent before the vote is durable: %v", eff.Messages)
	}
	eff = l.step(Events{Messages: []Message{message(2, msgApp(6, 6, 12, 13, 10))}})
	second := eff.Seq
	if !slices.IsSorted([]uint64{vote, first, second}) || len(eff.Messages) > 0 {
		t.Fatalf("got batches %d, %d, %d; sent: %v", vote, first, second, eff.Messages)
	}
	eff = l.step(Events{Durable: []Durable{{vote}}})
	if got := sentMessages(eff); !slices.Equal(got, []string{"MsgVoteResp to 2"}) {
		t.Fatalf("after the vote is durable: got messages %v", got)
	}
	// A durable batch implies that earlier ones are durable.
	eff = l.step(Events{Durable: []Durable{{second}}})
	if got := sentMessages(eff); !slices.Equal(got, []string{"MsgAppResp to 2", "MsgAppResp to 2"}) ||
		eff.Messages[1].Raft.GetIndex() != 13 {
		t.Fatalf("after the entries are durable: got messages %v", got)
	}
}

// TestResponsesWaitForPendingWrites: a response may depend on writes in progress even if it needs none itself.
// Otherwise, a duplicate append is acknowledged while the first one is still being written.
func TestResponsesWaitForPendingWrites(t *testing.T) {
	l := newLone(t, nil)
	l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 12, 10))}})
	seq := l.seq
	eff := l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 12, 10))}})
	if len(eff.Appends) > 0 || len(eff.Messages) > 0 {
		t.Fatalf("duplicate append: got writes %v, messages %v", eff.Appends, sentMessages(eff))
	}
	eff = l.step(Events{Durable: []Durable{{seq}}})
	if len(eff.Messages) != 2 {
		t.Fatalf("after both are durable: got messages %v", sentMessages(eff))
	}
	// Without pending writes, the response follows at once.
	eff = l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 12, 10))}})
	if len(eff.Appends) > 0 ||
		len(eff.Messages) != 1 {
		t.Fatalf("third append: got writes %v, messages %v", eff.Appends, sentMessages(eff))
	}
}

// TestRelatedWritesAreOneAppend: HardState, entries, the removal of overwritten ones and the replica id are one Append
// in one batch. Otherwise, a crash leaves entries without their term, or a log that ends with entries of another
// leader.
func TestRelatedWritesAreOneAppend(t *testing.T) {
	l := newLone(t, nil)
	m := message(2, msgApp(6, 0, 0, 2, 0))
	m.Range = 9 // without a local replica
	eff := l.step(Events{Messages: []Message{m}})
	if a := eff.Appends; len(a) != 1 || a[0].ReplicaID != 1 || a[0].HardState.GetTerm() != 6 || len(a[0].Entries) != 2 {
		t.Fatalf("first write of a replica: got %+v", a)
	}
	l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 15, 10))}})
	eff = l.step(Events{Messages: []Message{message(3, msgApp(7, 6, 12, 13, 12))}})
	if a := eff.Appends; len(a) != 1 || a[0].HardState.GetTerm() != 7 || a[0].OldLast != 15 ||
		a[0].Entries[0].GetIndex() != 13 || a[0].ReplicaID != 0 {
		t.Fatalf("overwriting entries of another leader: got %+v", a)
	}
}

// TestTombstonePreventsRecreation: messages to replicas below the tombstone create none, not even in the step that
// writes the tombstone, when the store does not show it yet. Otherwise, a late message recreates a removed replica with
// an empty log and the right to vote.
func TestTombstonePreventsRecreation(t *testing.T) {
	l := newLone(t, nil)
	heartbeat := func(to uint64) Message {
		m := message(2, &raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), Term: new(uint64(6)), Commit: new(uint64(0))})
		m.ToReplica, m.Raft.To = base.ReplicaID(to), new(to)
		return m
	}
	eff := l.step(Events{Messages: []Message{
		{Range: testRange, FromNode: 2, FromReplica: 2, ToNode: 1, ToReplica: 1, StaleReplica: 5},
		heartbeat(1),
		heartbeat(4),
	}})
	if a := eff.Appends; len(a) != 1 || a[0].Destroy != 5 {
		t.Fatalf("got appends %+v", a)
	}
	eff = l.step(Events{
		Messages: []Message{heartbeat(1), heartbeat(4)},
		Admin:    []Admin{{Range: testRange, Start: true}},
	})
	if len(eff.Appends) > 0 || len(l.node.loop.Ranges()) > 0 {
		t.Fatalf("message to a replica below the tombstone: got appends %+v, ranges %v",
			eff.Appends, l.node.loop.Ranges())
	}
	eff = l.step(Events{Messages: []Message{heartbeat(5)}})
	if a := eff.Appends; len(a) != 1 || a[0].ReplicaID != 5 {
		t.Fatalf("message to a replica at the tombstone: got appends %+v", a)
	}
}

// TestNewerReplicaReplacesOlder: a newer replica replaces the older one on its node in a single batch, but only on
// a message from a leader. Otherwise, the range could not return to the node.
func TestNewerReplicaReplacesOlder(t *testing.T) {
	l := newLone(t, nil)
	vote := message(2, msgVote(6, 5, 10))
	vote.ToReplica = 4
	if eff := l.step(Events{Messages: []Message{vote}}); len(eff.Appends) > 0 || len(eff.Messages) > 0 {
		t.Fatalf("vote request for a newer replica: got appends %+v, messages %v", eff.Appends, sentMessages(eff))
	}
	app := message(2, msgApp(6, 5, 10, 11, 10))
	app.ToReplica, app.Raft.To = 4, new(uint64(4))
	eff := l.step(Events{Messages: []Message{app}})
	if a := eff.Appends; len(a) != 2 || a[0].Destroy != 4 || a[1].ReplicaID != 4 || a[1].Entries != nil {
		t.Fatalf("leader's message for a newer replica: got %+v", a)
	}
}

// TestOnlyRemovedReplicasAreNotified: a removed replica that sends a message is notified and ignored. The sender of a
// message to a removed replica is not notified, because it may be a valid leader, which would delete itself. Without
// the notification, a removed replica would disturb elections forever.
func TestOnlyRemovedReplicasAreNotified(t *testing.T) {
	l := newLone(t, nil)
	d := proto.CloneOf(l.node.disk.written[testRange].desc)
	d.Replicas = d.Replicas[:2] // replica 3 is removed
	l.node.disk.written[testRange].desc = d
	l.restart()
	eff := l.step(Events{Messages: []Message{message(3, msgVote(6, 9, 99))}})
	if len(eff.Messages) != 1 || eff.Messages[0].StaleReplica != 4 ||
		eff.Messages[0].ToReplica != 3 || len(eff.Appends) > 0 {
		t.Fatalf("vote request of a removed replica: got messages %+v, appends %+v", eff.Messages, eff.Appends)
	}
	// Replica 5 is newer than the descriptor applied here.
	eff = l.step(Events{Messages: []Message{message(5, msgVote(6, 9, 99))}})
	if len(eff.Messages) > 0 ||
		len(eff.Appends) != 1 {
		t.Fatalf("vote request of a future replica: got messages %+v, appends %+v", eff.Messages, eff.Appends)
	}
	old := message(2, msgApp(6, 5, 10, 11, 10))
	old.ToReplica, old.Raft.To = 0, new(uint64(0))
	eff = l.step(Events{Messages: []Message{old}})
	if len(eff.Messages)+len(eff.Appends) > 0 {
		t.Fatalf("message to an older replica: got messages %+v, appends %+v", eff.Messages, eff.Appends)
	}
}

// TestTombstoneExcludesSuccessor: a tombstone does not cover the replica that has replaced the removed one on its
// node. Otherwise, the new replica could never be created, although the descriptor lists it.
func TestTombstoneExcludesSuccessor(t *testing.T) {
	d := descriptor(testRange, 1, 2, 3)
	// Replica 3 was on node 3, which now has replica 5. Replica 6 was added and removed.
	d.Replicas[2].ReplicaId, d.NextReplicaId = 5, 7
	l := newLone(t, nil)
	l.node.disk.written[testRange].desc = d
	l.restart()
	eff := l.step(Events{Messages: []Message{message(3, msgVote(6, 9, 99))}})
	if len(eff.Messages) != 1 || eff.Messages[0].StaleReplica != 5 {
		t.Errorf("notification for replica 3: got %+v, want 5", eff.Messages)
	}
	from := message(3, msgVote(6, 9, 99))
	from.FromNode = 4 // it had moved
	eff = l.step(Events{Messages: []Message{from}})
	if len(eff.Messages) != 1 || eff.Messages[0].StaleReplica != 7 {
		t.Errorf("notification for a replica on a node without one: got %+v, want 7", eff.Messages)
	}
	// The same when a replica applies its own removal.
	l = newLone(t, nil)
	d = descriptor(testRange, 1, 2, 3)
	d.Replicas[0].ReplicaId, d.NextReplicaId = 4, 6
	l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 11, 11))}})
	l.step(l.durable())
	eff = l.step(Events{Applied: []Applied{{Range: testRange, Index: 11, Descriptor: d, Removed: true}}})
	if a := eff.Appends; len(a) != 1 || a[0].Destroy != 4 {
		t.Errorf("tombstone: got %+v, want 4", a)
	}
}

// TestSuccessorNotifiesRemovedReplica: replica 3 was removed while it was down, and so were all replicas that it knows.
// It sends a message to a former replica on this node, and the node's current replica notifies it of its removal.
func TestSuccessorNotifiesRemovedReplica(t *testing.T) {
	d := descriptor(testRange, 1, 2, 4)
	d.Replicas[0].ReplicaId, d.Replicas[1].ReplicaId, d.Replicas[2].ReplicaId, d.NextReplicaId = 5, 6, 7, 8
	l := newLone(t, nil)
	r := l.node.disk.written[testRange]
	r.id, r.desc = 5, d
	l.restart()
	from := message(3, msgVote(6, 9, 99)) // to replica 1
	eff := l.step(Events{Messages: []Message{from}})
	if len(eff.Messages) != 1 || eff.Messages[0].StaleReplica != 8 || eff.Messages[0].ToReplica != 3 {
		t.Errorf("notification for replica 3: got %+v, want that ids below 8 are removed", eff.Messages)
	}
	from.FromReplica = 6 // a member that does not know yet that this replica's predecessor was removed
	eff = l.step(Events{Messages: []Message{from}})
	if len(eff.Messages) != 0 {
		t.Errorf("notification for a member: got %+v, want none", eff.Messages)
	}
}

// TestReadIndexRequestIsNotForwarded: replica 3 asks this follower for a read index, because it takes it for the
// leader. Raft would forward the request in the sender's name. Receivers reject such a message, with everything else in
// its frame.
func TestReadIndexRequestIsNotForwarded(t *testing.T) {
	l := newLone(t, nil)
	l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 11, 11))}}) // replica 2 leads
	l.step(l.durable())
	eff := l.step(Events{Messages: []Message{message(3, &raftpb.Message{
		Type: raftpb.MsgReadIndex.Enum(), Entries: []*raftpb.Entry{{Data: []byte("12345678")}},
	})}})
	for _, m := range eff.Messages {
		if m.Raft.GetFrom() != uint64(m.FromReplica) {
			t.Errorf("sent %v in the name of replica %d", m.Raft, m.Raft.GetFrom())
		}
	}
}

// TestNewReplicaIsSilentUntilIDIsDurable: a new replica sends nothing before its id is durable. Otherwise, another
// replica could get the same place after a crash.
func TestNewReplicaIsSilentUntilIDIsDurable(t *testing.T) {
	l := newLone(t, nil)
	heartbeat := message(2, &raftpb.Message{
		Type:   raftpb.MsgHeartbeat.Enum(),
		Term:   new(uint64(6)),
		Commit: new(uint64(0)),
	})
	heartbeat.Range = 99
	heartbeat.ToReplica, heartbeat.Raft.To = 4, new(uint64(4))
	for range 2 {
		if eff := l.step(Events{Messages: []Message{heartbeat}}); len(eff.Messages) != 0 {
			t.Fatalf("replica 4 sends %+v before its id is durable", eff.Messages)
		}
	}
	l.step(l.durable())
	if eff := l.step(Events{Messages: []Message{heartbeat}}); len(eff.Messages) != 1 {
		t.Fatalf("replica 4 sends %+v after its id is durable", eff.Messages)
	}
}

// TestProbeOfReplicaWithoutTermHasTerm: a pre-vote creates a replica, but gives it no term. Raft would take a probe
// with term 0 for a local message.
func TestProbeOfReplicaWithoutTermHasTerm(t *testing.T) {
	l := newLone(t, nil)
	preVote := message(2, &raftpb.Message{Type: raftpb.MsgPreVote.Enum(), Term: new(uint64(6))})
	preVote.Range = 99
	preVote.ToReplica, preVote.Raft.To = 4, new(uint64(4))
	for range time.Minute / TickInterval {
		l.world.now = l.world.now.Add(TickInterval)
		events := l.durable()
		if _, created := l.node.loop.Status(99); !created { // the loop first waits for a split to create the replica
			events.Messages = []Message{preVote}
		}
		for _, m := range l.step(events).Messages {
			if m.Range == 99 && m.Raft.GetType() == raftpb.MsgHeartbeatResp {
				if got := m.Raft.GetTerm(); got != 1 {
					t.Errorf("got a probe with term %d, want 1", got)
				}
				return
			}
		}
	}
	t.Error("got no probe within a minute")
}

// TestRemovalNotificationIsForOneReplica: a replica destroys itself only if the notification that it was removed is for
// this replica, not for a previous one on the node.
func TestRemovalNotificationIsForOneReplica(t *testing.T) {
	l := newLone(t, nil)
	for _, m := range []Message{
		{Range: testRange, FromNode: 2, FromReplica: 2, ToReplica: 1, StaleReplica: 1}, // not below the limit
		{Range: testRange, FromNode: 2, FromReplica: 2, ToReplica: 2, StaleReplica: 5}, // for another replica
		{Range: 99, FromNode: 2, FromReplica: 2, ToReplica: 1, StaleReplica: 5},        // for another range
	} {
		if eff := l.step(Events{Messages: []Message{m}}); len(eff.Appends) > 0 {
			t.Fatalf("notification %+v: got appends %+v", m, eff.Appends)
		}
	}
	eff := l.step(Events{
		Messages: []Message{{Range: testRange, FromNode: 2, FromReplica: 2, ToReplica: 1, StaleReplica: 5}},
	})
	if a := eff.Appends; len(a) != 1 || a[0].Destroy != 5 || len(eff.Changes) != 1 ||
		!eff.Changes[0].Destroyed || eff.Wake != base.Never {
		t.Fatalf("got appends %+v, changes %+v, next step at %d", a, eff.Changes, eff.Wake)
	}
}

// TestMembershipChangeTakesEffectWhenApplied: a membership change takes effect when it is applied, not when it is
// appended or committed. Otherwise, two majorities without a common voter can exist at once.
func TestMembershipChangeTakesEffectWhenApplied(t *testing.T) {
	l := newLone(t, nil)
	l.lead()
	next, cc := l.addLearner(4)
	heard := func(eff *Effects) bool {
		return slices.ContainsFunc(eff.Messages, func(m Message) bool { return m.ToReplica == 4 })
	}
	if heard(l.step(Events{Proposals: []Proposal{{Range: testRange, ID: ProposalID{1, 1}, Change: cc}}})) {
		t.Fatal("the change takes effect when it is appended")
	}
	l.step(l.durable())
	eff := l.step(Events{Messages: []Message{message(2, msgAppResp(6, 12))}})
	if len(eff.Applies) != 1 || heard(eff) {
		t.Fatalf("after the commit: got messages %v, entries to apply %v", sentMessages(eff), eff.Applies)
	}
	l.world.now = l.world.now.Add(time.Second)
	if heard(l.step(Events{})) {
		t.Fatal("the change takes effect when it is committed")
	}
	changes := []*raftpb.ConfChangeV2{cc}
	if !heard(l.step(Events{Applied: []Applied{{Range: testRange, Index: 12, Descriptor: next, Changes: changes}}})) {
		t.Fatal("the change has no effect when it is applied")
	}
}

// TestConfigurationMustMatchDescriptor: Raft's configuration must match the descriptor. If they differ, replicas would
// use different majorities, so the loop fails.
func TestConfigurationMustMatchDescriptor(t *testing.T) {
	l := newLone(t, nil)
	l.lead()
	next, cc := l.addLearner(4)
	next.Replicas[3].Role = metapb.ReplicaRole_REPLICA_ROLE_VOTER
	l.step(Events{Proposals: []Proposal{{Range: testRange, ID: ProposalID{1, 1}, Change: cc}}})
	l.step(l.durable())
	l.step(Events{Messages: []Message{message(2, msgAppResp(6, 12))}})
	defer func() {
		if recover() == nil {
			t.Error("the loop accepts a learner that the descriptor lists as a voter")
		}
	}()
	l.step(Events{
		Applied: []Applied{{Range: testRange, Index: 12, Descriptor: next, Changes: []*raftpb.ConfChangeV2{cc}}},
	})
}

// TestMembershipChangesAreSequential: a membership change is rejected while another one is pending, because its
// descriptor is about to be replaced.
func TestMembershipChangesAreSequential(t *testing.T) {
	l := newLone(t, nil)
	l.lead()
	next, cc := l.addLearner(4)
	propose := func(seq uint64) []Failed {
		return l.step(Events{Proposals: []Proposal{{Range: testRange, ID: ProposalID{1, seq}, Change: cc}}}).Failed
	}
	if f := propose(1); len(f) > 0 {
		t.Fatalf("first change: got outcomes %v", f)
	}
	var throttled *base.Throttled
	if f := propose(2); len(f) != 1 || f[0].ID.Seq != 2 || !errors.As(f[0].Err, &throttled) {
		t.Fatalf("second change: got outcomes %v", f)
	}
	l.step(l.durable())
	l.step(Events{Messages: []Message{message(2, msgAppResp(6, 12))}})
	if f := propose(3); len(f) != 1 {
		t.Fatalf("with the first change committed, but not applied: got outcomes %v", f)
	}
	l.step(Events{
		Applied: []Applied{{Range: testRange, Index: 12, Descriptor: next, Changes: []*raftpb.ConfChangeV2{cc}}},
	})
	if f := propose(4); len(f) > 0 {
		t.Fatalf("with the first change applied: got outcomes %v", f)
	}
}

// TestOnlyVotersCampaign: a replica that is not a voter in its own applied configuration never campaigns.
// Otherwise, a learner or an uninitialized replica increases the term and deposes leaders.
func TestOnlyVotersCampaign(t *testing.T) {
	learner := descriptor(testRange, 1, 2, 3)
	learner.Replicas[0].Role = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	for _, d := range []*metapb.RangeDescriptor{learner, nil} {
		l := newLone(t, nil)
		r := l.node.disk.written[testRange]
		r.desc = d
		if d == nil {
			*r = diskReplica{id: 1, hard: &raftpb.HardState{}}
		}
		l.restart()
		for range 20 {
			l.world.now = l.world.now.Add(time.Second)
			eff := l.step(Events{Admin: []Admin{{Range: testRange, Campaign: true}}})
			for _, m := range eff.Messages {
				if m.Raft.GetType() != raftpb.MsgHeartbeatResp || m.Raft.GetTerm() != 5 {
					t.Fatalf("%v: got message %v", d, m.Raft)
				}
			}
			if len(eff.Appends) > 0 {
				t.Fatalf("%v: got appends %+v", d, eff.Appends)
			}
		}
	}
}

// TestRemovedLearnerAsksOthers: a removed learner that did not learn of its removal contacts the others when it
// hears no leader, and is notified. Otherwise, it would stay forever. While it hears a leader, it is silent.
func TestRemovedLearnerAsksOthers(t *testing.T) {
	l := newLone(t, nil)
	l.node.disk.written[testRange].desc.Replicas[0].Role = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	l.restart()
	for range 50 {
		l.world.now = l.world.now.Add(TickInterval)
		eff := l.step(Events{Messages: []Message{message(2, msgHeartbeat(6))}})
		if got := sentMessages(eff); !slices.Equal(got, []string{"MsgHeartbeatResp to 2"}) {
			t.Fatalf("with a leader: got messages %v", got)
		}
	}
	eff := &Effects{}
	for end := l.world.now.Add(3 * time.Second); len(eff.Messages) == 0 &&
		l.world.now < end; l.world.now = l.world.now.Add(TickInterval) {
		eff = l.step(Events{})
	}
	if got := sentMessages(eff); !slices.Equal(got, []string{"MsgHeartbeatResp to 2", "MsgHeartbeatResp to 3"}) {
		t.Fatalf("without a leader: got messages %v", got)
	}
}

// TestRemovedUninitializedReplicaAsksLeader: a replica was removed before it got its first snapshot, and no leader
// sends to it any more. It forgets the last known leader, and contacts it.
func TestRemovedUninitializedReplicaAsksLeader(t *testing.T) {
	l := newLone(t, nil)
	heartbeat := message(2, &raftpb.Message{
		Type:   raftpb.MsgHeartbeat.Enum(),
		Term:   new(uint64(6)),
		Commit: new(uint64(0)),
	})
	heartbeat.Range = 99
	heartbeat.ToReplica, heartbeat.Raft.To = 4, new(uint64(4))
	l.step(Events{Messages: []Message{heartbeat}})
	l.step(l.durable())
	var asked *Message
	for end := l.world.now.Add(5 * time.Second); asked == nil &&
		l.world.now < end; l.world.now = l.world.now.Add(TickInterval) {
		for _, m := range l.step(Events{}).Messages {
			if m.Range == 99 && m.ToReplica == 2 {
				asked = &m
			}
		}
	}
	if asked == nil {
		t.Fatal("the replica contacts no other one")
	}
	if st, _ := l.node.loop.Status(99); st.Leader != 0 {
		t.Errorf("the replica still has the leader %d", st.Leader)
	}
	eff := l.step(Events{
		Messages: []Message{{Range: 99, FromNode: 2, FromReplica: 2, ToNode: 1, ToReplica: 4, StaleReplica: 5}},
	})
	if a := eff.Appends; len(a) != 1 || a[0].Destroy != 5 {
		t.Errorf("after the notification: got appends %+v", a)
	}
}

// TestRemovedReplicaIsDestroyedAfterRestart: a node stops after a replica has applied its own removal, but before it
// was destroyed. It is destroyed after the restart. Otherwise it would stay forever, because it may not campaign, so no
// other replica notifies it.
func TestRemovedReplicaIsDestroyedAfterRestart(t *testing.T) {
	l := newLone(t, nil)
	d := descriptor(testRange, 1, 2, 3)
	d.Replicas = d.Replicas[1:]
	l.node.disk.written[testRange].desc = d
	l.world.start(l.node)
	eff := l.step(Events{Admin: []Admin{{Range: testRange, Start: true}}})
	if a := eff.Appends; len(a) != 1 || a[0].Destroy != 4 || len(eff.Messages) > 0 {
		t.Fatalf("got appends %+v, messages %v", a, sentMessages(eff))
	}
	eff = l.step(Events{
		Messages: []Message{message(2, msgApp(6, 5, 10, 11, 10))},
	})
	if len(eff.Appends)+len(eff.Messages) > 0 {
		t.Fatalf("the replica was recreated: %+v, %v", eff.Appends, sentMessages(eff))
	}
}
