package raftgroup

import (
	"bytes"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
)

// Each test checks one assumption of raftinternals.go against the library.

// assume fails the test with the assumption that does not hold, and the version of the library.
func assume(t *testing.T, holds bool, assumption, format string, args ...any) {
	t.Helper()
	if holds {
		return
	}
	// The build info of a test lists no modules.
	library, err := exec.Command("go", "list", "-m", "go.etcd.io/raft/v3").Output()
	if err != nil {
		t.Errorf("go list: %v", err)
	}
	t.Fatalf("%s breaks an assumption of raftgroup/raftinternals.go: %s. Got %s",
		bytes.TrimSpace(library), assumption, fmt.Sprintf(format, args...))
}

// rawReplica is a RawNode with the options of a group, and a disk that is always fast.
type rawReplica struct {
	*raft.RawNode
	t     *testing.T
	id    uint64
	store *raft.MemoryStorage
	reads []raft.ReadState
}

// newRawReplica creates replica 1, which has applied a log of three entries in term 5. Its vote in that term is for
// replica 2.
func newRawReplica(t *testing.T, voters ...uint64) *rawReplica {
	t.Helper()
	r := &rawReplica{t: t, id: 1, store: raft.NewMemoryStorage()}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must(r.store.ApplySnapshot(&raftpb.Snapshot{Metadata: &raftpb.SnapshotMetadata{
		Index: new(uint64(3)), Term: new(uint64(5)), ConfState: &raftpb.ConfState{Voters: voters},
	}}))
	must(r.store.SetHardState(&raftpb.HardState{Term: new(uint64(5)), Vote: new(uint64(2)), Commit: new(uint64(3))}))
	var err error
	r.RawNode, err = raft.NewRawNode(&raft.Config{
		ID:                        r.id,
		ElectionTick:              10,
		HeartbeatTick:             1,
		Storage:                   r.store,
		Applied:                   3,
		AsyncStorageWrites:        true,
		MaxSizePerMsg:             1 << 20,
		MaxInflightMsgs:           16,
		CheckQuorum:               true,
		PreVote:                   true,
		StepDownOnRemoval:         true,
		DisableProposalForwarding: true,
		Logger:                    &raftLogger{},
	})
	must(err)
	return r
}

// newRawLeader creates replica 1 as the leader of term 6. If committed, replica 2 has acknowledged the first entry of
// the term.
func newRawLeader(t *testing.T, committed bool, voters ...uint64) *rawReplica {
	t.Helper()
	r := newRawReplica(t, voters...)
	repeatCampaign(r.RawNode, 6)
	r.run()
	for _, v := range voters[1:] {
		repeatVote(r.RawNode, 1, base.ReplicaID(v), 6)
	}
	r.run()
	if committed {
		r.step(&raftpb.Message{
			Type:  raftpb.MsgAppResp.Enum(),
			From:  new(uint64(2)),
			Term:  new(uint64(6)),
			Index: new(uint64(4)),
		})
		r.run()
	}
	return r
}

// step passes a message to this replica.
func (r *rawReplica) step(m *raftpb.Message) {
	r.t.Helper()
	m.To = &r.id
	if err := r.Step(m); err != nil {
		r.t.Fatal(err)
	}
}

// run writes and applies everything, and returns the messages to other replicas.
func (r *rawReplica) run() (out []*raftpb.Message) {
	r.t.Helper()
	for r.HasReady() {
		rd := r.Ready()
		r.reads = append(r.reads, rd.ReadStates...)
		for queue := rd.Messages; len(queue) > 0; queue = queue[1:] {
			switch m := queue[0]; m.GetTo() {
			case raft.LocalAppendThread:
				if err := r.store.Append(m.GetEntries()); err != nil {
					r.t.Fatal(err)
				}
				queue = append(queue, m.GetResponses()...)
			case raft.LocalApplyThread:
				queue = append(queue, m.GetResponses()...)
			case r.id:
				r.step(m)
			default:
				out = append(out, m)
			}
		}
	}
	return out
}

func (r *rawReplica) String() string {
	st := r.BasicStatus()
	return fmt.Sprintf("%s in term %d, vote %d, leader %d, commit %d",
		st.RaftState, st.HardState.GetTerm(), st.HardState.GetVote(), st.Lead, st.HardState.GetCommit())
}

// ofType returns the messages of one type.
func ofType(ms []*raftpb.Message, t raftpb.MessageType) (out []*raftpb.Message) {
	for _, m := range ms {
		if m.GetType() == t {
			out = append(out, m)
		}
	}
	return out
}

func TestRaftMarksElectionsRequestedByTheLeader(t *testing.T) {
	r := newRawReplica(t, 1, 2, 3)
	r.step(&raftpb.Message{Type: raftpb.MsgTimeoutNow.Enum(), From: new(uint64(2)), Term: new(uint64(5))})
	votes := ofType(r.run(), raftpb.MsgVote)
	assume(t, len(votes) == 2 && requestedByLeader(votes[0]) && requestedByLeader(votes[1]),
		"after MsgTimeoutNow, a candidate's MsgVote has the context CampaignTransfer", "%v", votes)

	r = newRawReplica(t, 1, 2, 3)
	if err := r.Campaign(); err != nil {
		t.Fatal(err)
	}
	votes = ofType(r.run(), raftpb.MsgPreVote)
	r.step(&raftpb.Message{Type: raftpb.MsgPreVoteResp.Enum(), From: new(uint64(2)), Term: new(uint64(6))})
	votes = append(votes, ofType(r.run(), raftpb.MsgVote)...)
	assume(t, len(votes) == 4 && !slices.ContainsFunc(votes, requestedByLeader),
		"without MsgTimeoutNow, vote requests do not have the context CampaignTransfer", "%v", votes)
}

func TestRaftLeaderStepsDownAfterTwoQuorumChecks(t *testing.T) {
	r := newRawLeader(t, true, 1, 2, 3)
	abdicate(r.RawNode)
	st := r.BasicStatus()
	assume(t, st.RaftState == raft.StateFollower && st.HardState.GetTerm() == 6,
		"a leader steps down, in its term, if it hears from no quorum between two MsgCheckQuorum", "a %s", r)
}

func TestRaftFollowsTheSenderOfAHeartbeat(t *testing.T) {
	r := newRawReplica(t, 1, 2, 3)
	follow(r.RawNode, 1, 3, 5)
	st := r.BasicStatus()
	assume(t, st.RaftState == raft.StateFollower && st.Lead == 3 && st.HardState.GetTerm() == 5 &&
		st.HardState.GetVote() == 2 && st.HardState.GetCommit() == 3,
		"a heartbeat without a commit index changes only the leader and the term", "a %s", r)
}

func TestRaftCandidateSkipsPreVoteAfterTimeoutNow(t *testing.T) {
	r := newRawReplica(t, 1, 2, 3)
	repeatCampaign(r.RawNode, 6)
	st := r.BasicStatus()
	assume(t, st.RaftState == raft.StateCandidate && st.HardState.GetTerm() == 6,
		"MsgTimeoutNow from the append thread starts an election in the next term, without a PreVote", "a %s", r)
}

func TestRaftCandidateCountsRepeatedVotes(t *testing.T) {
	r := newRawReplica(t, 1, 2, 3)
	repeatCampaign(r.RawNode, 6)
	r.run()
	repeatVote(r.RawNode, 1, 3, 6)
	assume(t, r.BasicStatus().RaftState == raft.StateLeader, "a candidate counts a MsgVoteResp of its term", "a %s", r)
	last, err := r.store.LastIndex()
	if err != nil {
		t.Fatal(err)
	}
	r.run()
	after, err := r.store.LastIndex()
	assume(t, err == nil && after == last+1, "a new leader appends one entry", "entries %d to %d, %v",
		last+1, after, err)
}

func TestRaftFollowerCommitsByHeartbeat(t *testing.T) {
	r := newRawReplica(t, 1, 2, 3)
	r.step(&raftpb.Message{
		Type:    raftpb.MsgApp.Enum(),
		From:    new(uint64(2)),
		Term:    new(uint64(5)),
		Index:   new(uint64(3)),
		LogTerm: new(uint64(5)),
		Commit:  new(uint64(3)),
		Entries: []*raftpb.Entry{{Index: new(uint64(4)), Term: new(uint64(5))}},
	})
	r.run()
	r.step(commitHeartbeat(&raftpb.Message{From: new(uint64(2)), Term: new(uint64(5))}, 4))
	out := r.run()
	assume(t, r.BasicStatus().HardState.GetCommit() == 4,
		"a follower commits up to the commit index of a heartbeat", "a %s", r)
	assume(t, len(out) == 1 && wantsNoResponse(out[0]), "the response to a heartbeat has the same context", "%v", out)
}

func TestRaftHeartbeatContextConfirmsReads(t *testing.T) {
	r := newRawLeader(t, true, 1, 2, 3)
	g := &group{instance: 7}
	r.ReadIndex([]byte("read"))
	beats := ofType(r.run(), raftpb.MsgHeartbeat)
	assume(t, len(beats) == 2 && len(beats[0].GetContext()) > len(noResponse),
		"a ReadIndex request sends heartbeats with a context", "%v", beats)
	respond := func(context []byte) {
		r.step(&raftpb.Message{
			Type:    raftpb.MsgHeartbeatResp.Enum(),
			From:    new(uint64(2)),
			Term:    new(uint64(6)),
			Context: context,
		})
		r.run()
	}
	respond(nil)
	assume(t, len(r.reads) == 0, "a heartbeat response without a context confirms no read", "%v", r.reads)
	g.tagHeartbeat(beats[0])
	resp := &raftpb.Message{Context: beats[0].Context}
	g.untagHeartbeatResponse(resp)
	respond(resp.Context)
	assume(t, len(r.reads) == 1 && string(r.reads[0].RequestCtx) == "read",
		"a heartbeat response with the context of the request confirms the read", "%v", r.reads)
}

func TestRaftReportsReadIndexResponse(t *testing.T) {
	r := newRawReplica(t, 1, 2, 3)
	follow(r.RawNode, 1, 2, 5)
	r.ReadIndex([]byte("read"))
	requests := ofType(r.run(), raftpb.MsgReadIndex)
	assume(t, len(requests) == 1 && requests[0].GetTo() == 2,
		"a follower sends a ReadIndex request to its leader", "%v", requests)
	r.step(readIndexResponse(requests[0], 2, 1, 5, 9))
	r.run()
	assume(t, len(r.reads) == 1 && r.reads[0].Index == 9 && string(r.reads[0].RequestCtx) == "read",
		"a MsgReadIndexResp with the entry of the request becomes a ReadState with its data", "%v", r.reads)
}

func TestRaftSoleVoterAnswersReadIndexTooEarly(t *testing.T) {
	request := func() *raftpb.Message {
		return &raftpb.Message{
			Type:    raftpb.MsgReadIndex.Enum(),
			From:    new(uint64(2)),
			Term:    new(uint64(6)),
			Entries: []*raftpb.Entry{{Data: []byte("read")}},
		}
	}
	r := newRawLeader(t, false, 1, 2, 3)
	r.step(request())
	out := ofType(r.run(), raftpb.MsgReadIndexResp)
	assume(t, len(out) == 0, "a leader defers ReadIndex requests until it has committed an entry of its term", "%v",
		out)

	r = newRawReplica(t, 1)
	repeatCampaign(r.RawNode, 6)
	for r.BasicStatus().RaftState != raft.StateLeader { // its own vote counts when it is written
		for _, m := range r.Ready().Messages {
			for _, resp := range m.GetResponses() {
				r.step(resp)
			}
		}
	}
	r.step(request())
	out = ofType(r.Ready().Messages, raftpb.MsgReadIndexResp)
	assume(t, len(out) == 1,
		"the only voter answers ReadIndex requests at once (if it no longer does, remove group.answersReadIndexTooEarly)",
		"%v",
		out)
}

func TestRaftIgnoresUnexpectedHeartbeatResponses(t *testing.T) {
	leader, follower := newRawLeader(t, true, 1, 2, 3), newRawReplica(t, 1, 2, 3)
	for _, r := range []*rawReplica{leader, follower} {
		before := r.String()
		r.step(membershipProbe(2, 1, r.BasicStatus().HardState.GetTerm()))
		out := r.run()
		assume(t, r.String() == before && len(out) == 0, "an unexpected heartbeat response has no effect",
			"a %s instead of a %s, and %v", r, before, out)
	}
}

func TestRaftStorageAppendHasTermOnlyWithHardState(t *testing.T) {
	r := newRawLeader(t, true, 1, 2, 3)
	r.step(&raftpb.Message{Type: raftpb.MsgProp.Enum(), From: &r.id, Entries: []*raftpb.Entry{{Data: []byte("put")}}})
	appends := ofType(r.Ready().Messages, raftpb.MsgStorageAppend)
	assume(t, len(appends) == 1 && len(appends[0].GetEntries()) == 1 && appends[0].Term == nil,
		"a MsgStorageAppend without a new HardState has no term", "%v", appends)
}

func TestRaftReplacesRefusedConfChanges(t *testing.T) {
	r := newRawLeader(t, true, 1, 2, 3)
	change, err := proto.Marshal(&raftpb.ConfChangeV2{
		Changes: []*raftpb.ConfChangeSingle{{Type: raftpb.ConfChangeAddNode.Enum(), NodeId: new(uint64(4))}},
	})
	if err != nil {
		t.Fatal(err)
	}
	for range 2 {
		r.step(&raftpb.Message{
			Type:    raftpb.MsgProp.Enum(),
			From:    &r.id,
			Entries: []*raftpb.Entry{{Type: raftpb.EntryConfChangeV2.Enum(), Data: change}},
		})
	}
	r.run()
	entries, err := r.store.Entries(5, 7, 1<<20)
	assume(t, err == nil && len(entries) == 2 && entries[0].GetType() == raftpb.EntryConfChangeV2 &&
		entries[1].GetType() == raftpb.EntryNormal && len(entries[1].GetData()) == 0,
		"a conf change that is proposed while another one is pending becomes an empty entry", "%v, %v", entries, err)
}

func TestRaftPanicsOnCommitBeyondTheLog(t *testing.T) {
	r := newRawReplica(t, 1, 2, 3)
	defer func() {
		what, ok := recover().(raftPanic)
		assume(t, ok && strings.Contains(string(what), "out of range"),
			"a commit index beyond the log makes Raft call Logger.Panicf", "%q", what)
	}()
	r.step(&raftpb.Message{
		Type:   raftpb.MsgHeartbeat.Enum(),
		From:   new(uint64(2)),
		Term:   new(uint64(5)),
		Commit: new(uint64(9)),
	})
}

func TestRaftFollowerWithoutTicksWithholdsVotes(t *testing.T) {
	r := newRawReplica(t, 1, 2, 3)
	follow(r.RawNode, 1, 2, 5)
	r.run()
	request := func() []*raftpb.Message {
		r.step(&raftpb.Message{
			Type:    raftpb.MsgPreVote.Enum(),
			From:    new(uint64(3)),
			Term:    new(uint64(6)),
			Index:   new(uint64(3)),
			LogTerm: new(uint64(5)),
		})
		return r.run()
	}
	out := request()
	assume(t, len(out) == 0, "a follower that is not ticked ignores vote requests while it knows a leader", "%v", out)
	if err := r.ForgetLeader(); err != nil {
		t.Fatal(err)
	}
	out = request()
	assume(t, len(out) == 1 && out[0].GetType() == raftpb.MsgPreVoteResp &&
		!out[0].GetReject(), "it votes after ForgetLeader", "%v", out)
}

func TestHeartbeatResponseRepeatsProbe(t *testing.T) {
	const assumption = "a heartbeat response makes a leader repeat its probe with all entries, and acknowledges none"
	r := newRawLeader(t, false /* committed */, 1, 2, 3)
	if err := r.Propose([]byte("open")); err != nil {
		t.Fatal(err)
	}
	r.step(membershipProbe(2, 1, 6))
	sent := r.run()
	assume(t, len(sent) == 1 && len(sent[0].GetEntries()) == 2, assumption, "the messages %v", sent)
	assume(t, r.Status().Progress[2].Match == 0, assumption, "the progress %v", r.Status().Progress)
}

func TestRaftIgnoresCommitIndexOfHeartbeatResponse(t *testing.T) {
	r := newRawLeader(t, false /* committed */, 1, 2, 3)
	response := membershipProbe(2, 1, 6)
	response.Commit = new(uint64(4))
	r.step(response)
	r.run()
	st := r.Status()
	assume(t, st.GetCommit() == 3 && st.Progress[2].Match == 0, "the commit index of a heartbeat response is ignored",
		"the status %v", st)
}

func TestMsgAppFromAppendThreadCommitsOnlyMatchingEntry(t *testing.T) {
	const assumption = "a MsgApp from the append thread commits a matching entry, and keeps the term and the vote"
	for logTerm, want := range map[uint64]uint64{5: 4, 4: 3} {
		r := newRawReplica(t, 1, 2, 3)
		entry := msgApp(5, 5, 3, 4, 3)
		entry.From = new(uint64(2))
		r.step(entry)
		r.run()
		commitIfLogMatches(r.RawNode, 4, logTerm)
		st := r.BasicStatus()
		assume(t, st.GetCommit() == want && st.GetTerm() == 5 && st.GetVote() == 2 && st.Lead == 0,
			assumption, "the status %v", st)
	}
}
