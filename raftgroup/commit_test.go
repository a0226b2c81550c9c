package raftgroup

import (
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// The replica on n2 leads the last step of a move from n1 to the last node. Only n1 applies that step, and then n2
// loses power. With three voters, the others need the vote of n1 as long as n2 is down. If n1 is cut off, it
// misses that step, and only n2 applies it, and then notifies n1.
func TestRangeElectsLeaderAfterOnlyRemovedReplicaAppliedRemoval(t *testing.T) {
	for name, c := range map[string]struct {
		nodes        []base.NodeID
		leaderStarts bool
		cutOff       bool
	}{
		"one voter":           {nodes: []base.NodeID{1, 2}, leaderStarts: true},
		"two voters":          {nodes: []base.NodeID{1, 2, 3}, leaderStarts: true},
		"three voters":        {nodes: []base.NodeID{1, 2, 3, 4}},
		"removed by a notice": {nodes: []base.NodeID{1, 2, 3, 4}, cutOff: true},
	} {
		t.Run(name, func(t *testing.T) {
			w, d := newWorld(1), descriptor(testRange, c.nodes...)
			d.Replicas[0].Role = metapb.ReplicaRole_REPLICA_ROLE_OUTGOING
			d.Replicas[len(c.nodes)-1].Role = metapb.ReplicaRole_REPLICA_ROLE_INCOMING
			for _, id := range c.nodes {
				w.addNode(id)
			}
			w.place(d)
			for _, n := range w.sorted() {
				w.start(n)
			}
			leader, others := w.nodes[2], w.sorted()[2:]
			leader.events.Admin = append(leader.events.Admin, Admin{Range: testRange, Campaign: true})
			w.run(3 * TickInterval)

			for _, n := range w.sorted()[1:] {
				n.holdApply = n != leader || !c.cutOff
			}
			step := leaveJoint(d)
			data, err := proto.Marshal(step.next)
			if err != nil {
				t.Fatal(err)
			}
			w.cut = map[[2]base.NodeID]bool{{2, 1}: c.cutOff}
			w.propose(leader, testRange, string(data), step.confChange)
			w.run(3 * TickInterval)
			if c.cutOff {
				clear(w.cut)
				w.run(10 * time.Second) // n1 campaigns, and n2 answers with the notice
			}
			if w.nodes[1].disk.tombstones[testRange] == 0 {
				t.Fatalf("the replica on n1 was not destroyed\n%s", w.states())
			}
			for _, n := range w.sorted() { // a restart makes a replica forget the commit index
				w.crash(n)
				n.holdApply = false
			}
			for _, n := range append(others, w.nodes[1]) {
				w.start(n)
			}
			if c.leaderStarts {
				w.start(leader)
			}
			w.run(time.Minute)
			if w.leader(testRange) == nil {
				t.Errorf("the range has no leader\n%s", w.states())
			}
		})
	}
}

// The replica has the entries 11 and 12 of term 6, and campaigns for term 7.
func TestCandidateCommitsEntryFromAnswerToPreVote(t *testing.T) {
	answer := func(term uint64, reject bool, logTerm uint64) *raftpb.Message {
		return &raftpb.Message{
			Type:    raftpb.MsgPreVoteResp.Enum(),
			Term:    &term,
			Reject:  &reject,
			Commit:  new(uint64(12)),
			LogTerm: &logTerm,
		}
	}
	for name, c := range map[string]struct {
		answer               *raftpb.Message
		wantCommit, wantTerm uint64
	}{
		"a refusal":                 {answer(6, true, 6), 12, 6},
		"a grant":                   {answer(7, false, 6), 12, 7},
		"a refusal of a later term": {answer(9, true, 6), 12, 9},
		"another entry":             {answer(9, true, 8), 10, 9},
		"a grant for a later term":  {answer(9, false, 6), 10, 7},
	} {
		l := newLone(t, nil)
		campaign := Events{Admin: []Admin{{Range: testRange, Campaign: true}}}
		l.step(Events{Messages: []Message{message(2, msgApp(6, 5, 10, 12, 10))}})
		l.step(l.durable())
		l.step(campaign)
		l.step(Events{Messages: []Message{message(3, c.answer)}})
		l.step(campaign)
		st, _ := l.node.loop.Status(testRange)
		if st.Commit != c.wantCommit || st.Term != c.wantTerm || st.Leader != 0 {
			t.Errorf("%s: got %+v, want commit %d, term %d and no leader", name, st, c.wantCommit, c.wantTerm)
		}
	}
}

// The replica is at term 6, and has committed the entry 12. A grant for term 6 would only show a term of 5.
func TestGrantOfPreVoteNamesCommitOnlyOfEarlierTerm(t *testing.T) {
	for term, want := range map[uint64]uint64{6: 0, 7: 12} {
		grant := &raftpb.Message{Type: raftpb.MsgPreVoteResp.Enum(), Term: &term}
		attachCommit(grant, KnownCommit{Replica: 1, Term: 6, Index: 12, LogTerm: 5})
		if got := grant.GetCommit(); got != want {
			t.Errorf("a grant for term %d: got commit %d, want %d", term, got, want)
		}
	}
}

func TestRemovedReplicaRefusesOnlyPreVotesAddressedToIt(t *testing.T) {
	l := newLone(t, nil)
	l.step(Events{Messages: []Message{{Range: testRange, FromNode: 2, ToNode: 1, ToReplica: 1, StaleReplica: 4}}})
	request := message(2, msgPreVote(6, 5, 10))
	sent := l.step(Events{Messages: []Message{request}}).Messages
	if len(sent) != 1 || !sent[0].Raft.GetReject() || sent[0].Raft.GetCommit() != 10 || sent[0].Raft.GetTerm() != 5 {
		t.Errorf("got %+v, want a refusal of term 5 that names the entry 10", sent)
	}
	request.ToReplica = 3
	if sent := l.step(Events{Messages: []Message{request}}).Messages; len(sent) > 0 {
		t.Errorf("a request for another replica: got %+v, want no answer", sent)
	}
}
