package raftgroup

import (
	"fmt"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// loneLoop is a single loop whose peers are simulated by the test. The test decides what the peers send, what is
// durable, and what is applied, and checks each effect. The replica is number 1 of three, on node 1. Its log is empty
// after index 10, term 5.
type loneLoop struct {
	t     testing.TB
	world *world
	node  *testNode
	seq   uint64 // of the latest batch
}

func newLone(t testing.TB, config func(*Config)) *loneLoop {
	w := newWorld(1)
	w.config = config
	for id := range base.NodeID(3) {
		w.addNode(id + 1).stopped = true
	}
	w.place(descriptor(testRange, 1, 2, 3))
	l := &loneLoop{t: t, world: w, node: w.nodes[1]}
	l.restart()
	return l
}

// restart starts a new loop with the content of the disk.
func (l *loneLoop) restart() {
	l.world.start(l.node)
	l.node.events = Events{}
	l.step(Events{Admin: []Admin{{Range: testRange, Start: true}}})
}

// step writes the loop's appends so that its store can read them, and carries out no other effects.
func (l *loneLoop) step(ev Events) *Effects {
	eff, err := l.node.loop.Step(l.world.now, &ev)
	if err != nil {
		l.t.Fatal(err)
	}
	for i := range eff.Appends {
		l.world.write(l.node, &eff.Appends[i])
	}
	if eff.Seq != 0 {
		l.seq = eff.Seq
	}
	return eff
}

// durable returns events that make all batches durable.
func (l *loneLoop) durable() Events { return Events{Durable: []Durable{{l.seq}}} }

// lead makes the replica the leader in term 6. Its first entry, 11, is committed with replica 2, and applied.
func (l *loneLoop) lead() {
	l.t.Helper()
	l.elect()
	l.step(Events{Messages: []Message{message(2, msgAppResp(6, 11))}})
	l.step(Events{Applied: []Applied{{Range: testRange, Index: 11}}})
	if st, _ := l.node.loop.Status(testRange); st.Role != Leader || st.Term != 6 || st.Applied != 11 {
		l.t.Fatalf("not the leader: %+v", st)
	}
}

// elect makes the replica the leader in term 6. Nothing is committed in that term yet.
func (l *loneLoop) elect() {
	l.step(Events{Admin: []Admin{{Range: testRange, Campaign: true}}})
	l.step(Events{
		Messages: []Message{message(2, &raftpb.Message{Type: raftpb.MsgPreVoteResp.Enum(), Term: new(uint64(6))})},
	})
	l.step(l.durable())
	l.step(Events{
		Messages: []Message{message(2, &raftpb.Message{Type: raftpb.MsgVoteResp.Enum(), Term: new(uint64(6))})},
	})
	l.step(l.durable())
}

// propose proposes a command with the given number.
func (l *loneLoop) propose(seq uint64) *Effects {
	return l.step(Events{Proposals: []Proposal{{Range: testRange, ID: ProposalID{1, seq}, Data: fmt.Append(nil, seq)}}})
}

// commit acknowledges the log up to an index for replica 2, and reports it as applied.
func (l *loneLoop) commit(index uint64) *Effects {
	l.step(l.durable())
	l.step(Events{Messages: []Message{message(2, msgAppResp(6, index))}})
	return l.step(Events{Applied: []Applied{{Range: testRange, Index: index}}})
}

// addLearner returns a change that adds a learner, the next replica, on a node.
func (l *loneLoop) addLearner(node uint64) (*metapb.RangeDescriptor, *raftpb.ConfChangeV2) {
	next := proto.CloneOf(l.node.disk.written[testRange].desc)
	next.Generation++
	next.Replicas = append(next.Replicas, &metapb.Replica{
		ReplicaId: next.NextReplicaId, NodeId: node, Role: metapb.ReplicaRole_REPLICA_ROLE_LEARNER,
	})
	cc := &raftpb.ConfChangeV2{Changes: []*raftpb.ConfChangeSingle{
		{Type: raftpb.ConfChangeAddLearnerNode.Enum(), NodeId: new(next.NextReplicaId)},
	}}
	next.NextReplicaId++
	return next, cc
}

// snapshot stages a snapshot at (index, term) on node 1, and reports it as received.
func (l *loneLoop) snapshot(term, index uint64) Admin {
	d := descriptor(testRange, 1, 2, 3)
	l.node.staged["s"] = &diskReplica{applied: index, term: term, desc: d}
	return Admin{Range: testRange, Received: &ReceivedSnapshot{Token: "s", Message: message(2, &raftpb.Message{
		Type: raftpb.MsgSnap.Enum(), Term: new(term), Snapshot: &raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{
			Index: new(index), Term: new(term), ConfState: ConfState(d),
		}},
	})}}
}

// message returns a message to replica 1 from another replica, which is on the node with the same number.
func message(from uint64, m *raftpb.Message) Message {
	m.From, m.To = new(from), new(uint64(1))
	return Message{
		Range:       testRange,
		FromNode:    base.NodeID(from),
		ToNode:      1,
		FromReplica: base.ReplicaID(from),
		ToReplica:   1,
		Raft:        m,
	}
}

func entries(term, from, to uint64) (out []*raftpb.Entry) {
	for i := from; i <= to; i++ {
		out = append(out, &raftpb.Entry{Index: new(i), Term: new(term), Type: raftpb.EntryNormal.Enum()})
	}
	return out
}

// msgApp returns a MsgApp with the entries after prev, up to to.
func msgApp(term, prevTerm, prev, to, commit uint64) *raftpb.Message {
	return &raftpb.Message{
		Type: raftpb.MsgApp.Enum(), Term: new(term), LogTerm: new(prevTerm), Index: new(prev), Commit: new(commit),
		Entries: entries(term, prev+1, to),
	}
}

func msgAppResp(term, index uint64) *raftpb.Message {
	return &raftpb.Message{Type: raftpb.MsgAppResp.Enum(), Term: new(term), Index: new(index)}
}

// msgVote returns a vote request for a term, of a candidate whose log ends at (logTerm, last).
func msgVote(term, logTerm, last uint64) *raftpb.Message {
	return &raftpb.Message{Type: raftpb.MsgVote.Enum(), Term: new(term), LogTerm: new(logTerm), Index: new(last)}
}

func msgPreVote(term, logTerm, last uint64) *raftpb.Message {
	return &raftpb.Message{Type: raftpb.MsgPreVote.Enum(), Term: new(term), LogTerm: new(logTerm), Index: new(last)}
}

func msgHeartbeat(term uint64) *raftpb.Message {
	return &raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), Term: new(term), Commit: new(uint64(10))}
}

// sentMessages lists the sent messages, in order.
func sentMessages(eff *Effects) (out []string) {
	for _, m := range eff.Messages {
		if m.StaleReplica != 0 {
			out = append(out, fmt.Sprintf("removed to %d", m.ToReplica))
			continue
		}
		out = append(out, fmt.Sprintf("%s to %d", m.Raft.GetType(), m.ToReplica))
	}
	return out
}

// TestHeartbeatResponseFromBeforeHibernationIsIgnored: a heartbeat response from before the leader's hibernation must
// not count afterwards. It would confirm reads that were requested later, or make Raft panic (simulator, seed 102059).
func TestHeartbeatResponseFromBeforeHibernationIsIgnored(t *testing.T) {
	before, now := &group{instance: 1}, &group{instance: 2}
	heartbeat := func(g *group) *raftpb.Message {
		m := &raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), Context: []byte{1, 0, 0, 0, 0, 0, 0, 0}}
		g.tagHeartbeat(m)
		return &raftpb.Message{Type: raftpb.MsgHeartbeatResp.Enum(), Context: m.Context}
	}
	late, own := heartbeat(before), heartbeat(now)
	now.untagHeartbeatResponse(late)
	now.untagHeartbeatResponse(own)
	if late.GetContext() != nil || len(own.GetContext()) != 8 || own.GetContext()[0] != 1 {
		t.Errorf("late response: got context %x; own response: %x", late.GetContext(), own.GetContext())
	}
	for _, c := range [][]byte{nil, {1, 0, 0, 0, 0, 0, 0, 0}} { // none, or from a node that does not set it
		m := &raftpb.Message{Context: c}
		now.untagHeartbeatResponse(m)
		if len(m.GetContext()) > 0 {
			t.Errorf("context %x counts as %x", c, m.GetContext())
		}
	}
}
