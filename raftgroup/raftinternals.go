package raftgroup

import (
	"bytes"
	"encoding/binary"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/internal/base"
)

// This file contains the code that relies on behavior of go.etcd.io/raft/v3 which its documentation does not promise.
// It was written for version 3.7.0. Each assumption is stated at the code that needs it, and has a test in
// raftinternals_test.go that runs against the library. So if an upgrade breaks one, the test names it.
//
// Some assumptions are made by code in other files:
//
//   - A MsgStorageAppend has a term only if it contains a new HardState (Loop.emitAppend).
//   - Raft replaces a conf change that it refuses by an empty entry, and reports no error (Loop.rejectUnappended).
//   - Raft calls Logger.Panicf if a leader's commit index is beyond the log (Loop.step, raftPanic).
//   - A follower that is never ticked withholds its votes until ForgetLeader is called (Loop.recordContact).
//
// Loop.collectReady also assumes that, right after a Ready, only a few known conditions make HasReady true again.
// Builds with the tag invariants check that.

// requestedByLeader reports whether a vote request belongs to an election that the leader requested.
//
// Assumption: after MsgTimeoutNow, and only then, a candidate's MsgVote has this context.
func requestedByLeader(m *raftpb.Message) bool { return string(m.GetContext()) == "CampaignTransfer" }

// abdicate makes a leader a follower in the same term.
//
// Assumption: MsgCheckQuorum, sent from the append thread, makes a leader step down if it heard from no quorum since
// the previous MsgCheckQuorum. So the second of two in a row always succeeds.
func abdicate(rn *raft.RawNode) {
	for range 2 {
		_ = rn.Step(&raftpb.Message{Type: raftpb.MsgCheckQuorum.Enum(), From: new(raft.LocalAppendThread)})
	}
}

// sendHeartbeats makes a leader send heartbeats without advancing Raft's clock.
//
// Assumption: MsgBeat, sent from the append thread, does nothing else.
func sendHeartbeats(rn *raft.RawNode) {
	_ = rn.Step(&raftpb.Message{Type: raftpb.MsgBeat.Enum(), From: new(raft.LocalAppendThread)})
}

// leaveTerm makes a leader a follower in the next term. Unlike abdicate, it also works for the only voter, which always
// has a quorum.
//
// Assumption: a MsgAppResp of a later term, sent from the append thread, changes only the role and the term.
func leaveTerm(rn *raft.RawNode) {
	_ = rn.Step(&raftpb.Message{
		Type: raftpb.MsgAppResp.Enum(),
		From: new(raft.LocalAppendThread),
		Term: new(rn.BasicStatus().GetTerm() + 1),
	})
}

// follow makes a new RawNode follow the leader of a term.
//
// Assumption: a heartbeat without a commit index changes only the leader and the term.
func follow(rn *raft.RawNode, self, leader base.ReplicaID, term uint64) {
	_ = rn.Step(&raftpb.Message{
		Type: raftpb.MsgHeartbeat.Enum(),
		From: new(uint64(leader)),
		To:   new(uint64(self)),
		Term: new(term),
	})
}

// repeatCampaign makes a new RawNode, which must be in term-1, a candidate in term. repeatVote then makes it the
// leader.
//
// Assumption: MsgTimeoutNow from the append thread starts an election in the next term, without a PreVote.
func repeatCampaign(rn *raft.RawNode, term uint64) {
	_ = rn.Step(&raftpb.Message{
		Type: raftpb.MsgTimeoutNow.Enum(),
		From: new(raft.LocalAppendThread),
		Term: new(term - 1),
	})
}

// repeatVote hands the candidate self a vote from voter, to replay an election that self won before it hibernated.
//
// Assumption: a candidate counts a MsgVoteResp of its term even if it has not sent the request yet.
func repeatVote(rn *raft.RawNode, self, voter base.ReplicaID, term uint64) {
	_ = rn.Step(&raftpb.Message{
		Type: raftpb.MsgVoteResp.Enum(),
		From: new(uint64(voter)),
		To:   new(uint64(self)),
		Term: new(term),
	})
}

// commitIfLogMatches makes a replica that does not lead commit its log up to an entry, if it has that entry. The
// replica is then a follower without a leader, and keeps its term and its vote.
//
// Assumption: a MsgApp without entries, sent from the append thread in the present term, does that, apart from naming
// the thread as the leader. Its response is addressed to the thread, and so to no node. The fields Commit and LogTerm
// of a MsgPreVoteResp, which carry the entry (commit.go), mean nothing to Raft.
func commitIfLogMatches(rn *raft.RawNode, index, logTerm uint64) {
	_ = rn.Step(&raftpb.Message{
		Type:    raftpb.MsgApp.Enum(),
		From:    new(raft.LocalAppendThread),
		Term:    new(rn.BasicStatus().GetTerm()),
		Index:   &index,
		LogTerm: &logTerm,
		Commit:  &index,
	})
	_ = rn.ForgetLeader()
}

// noResponse is the context of heartbeats whose response is dropped. Contexts of Raft's own heartbeats are longer.
var noResponse = []byte{0}

// commitHeartbeat returns a heartbeat that announces a commit index in place of m, and gets no response.
//
// Assumption: a follower commits up to the commit index of a heartbeat, and its response has the same context.
func commitHeartbeat(m *raftpb.Message, commit uint64) *raftpb.Message {
	return &raftpb.Message{
		Type: raftpb.MsgHeartbeat.Enum(), From: m.From, To: m.To, Term: m.Term, Commit: &commit, Context: noResponse,
	}
}

// wantsNoResponse reports whether m is the response to a heartbeat of commitHeartbeat.
func wantsNoResponse(m *raftpb.Message) bool {
	return m.GetType() == raftpb.MsgHeartbeatResp && bytes.Equal(m.GetContext(), noResponse)
}

// A leader numbers its ReadIndex requests from 1 in each leadership, and a heartbeat response confirms all requests up
// to a number. A leader that wakes from hibernation keeps its term but numbers from 1 again. A late response from
// before the hibernation could confirm a request that was never sent, or make Raft panic on an unknown number. So
// heartbeats are tagged with group.instance.
//
// Assumption: the context of a heartbeat and of its response is only used to confirm ReadIndex requests. A response
// without a context confirms none.

// tagHeartbeat prefixes the ReadIndex context of a heartbeat with the group instance.
func (g *group) tagHeartbeat(m *raftpb.Message) {
	if m.GetType() == raftpb.MsgHeartbeat && len(m.GetContext()) > 0 {
		m.Context = append(binary.BigEndian.AppendUint64(make([]byte, 0, 8+len(m.Context)), g.instance), m.Context...)
	}
}

// untagHeartbeatResponse removes the tag from a heartbeat response, and the whole context if another instance sent the
// request.
func (g *group) untagHeartbeatResponse(m *raftpb.Message) {
	c := m.GetContext()
	switch {
	case len(c) == 0:
	case len(c) > 8 && binary.BigEndian.Uint64(c) == g.instance:
		m.Context = c[8:]
	default:
		m.Context = nil
	}
}

// addCommitIndex makes a heartbeat response report the follower's commit index.
//
// Assumption: Raft ignores the commit index of a heartbeat response.
func (g *group) addCommitIndex(m *raftpb.Message) {
	if m.GetType() == raftpb.MsgHeartbeatResp {
		m.Commit = new(g.log.hardState.GetCommit())
	}
}

// readIndexResponse returns the leader's response to a MsgReadIndex of another replica.
//
// Assumption: the response repeats the entry of the request, and the other replica reports its data as
// ReadState.RequestCtx.
func readIndexResponse(request *raftpb.Message, from, to base.ReplicaID, term, index uint64) *raftpb.Message {
	return &raftpb.Message{
		Type:    raftpb.MsgReadIndexResp.Enum(),
		From:    new(uint64(from)),
		To:      new(uint64(to)),
		Term:    &term,
		Index:   &index,
		Entries: request.GetEntries(),
	}
}

// answersReadIndexTooEarly reports whether Raft would answer a ReadIndex request with a commit index that may be too
// low: a leader does not know the commit index of earlier terms until it has committed an entry of its own.
//
// Assumption: Raft defers requests until then, except on a leader that is the only voter.
func (g *group) answersReadIndexTooEarly() bool { return g.soleVoter() && !g.ownTermApplied() }

// membershipProbe returns a message that is harmless in any role of the sender and the receiver (see probeMembership).
//
// Assumption: to a leader, an unexpected heartbeat response is only a sign of life. Other replicas ignore it. Its term
// must be at least 1, because term 0 marks local messages.
func membershipProbe(from, to base.ReplicaID, term uint64) *raftpb.Message {
	return &raftpb.Message{
		Type: raftpb.MsgHeartbeatResp.Enum(), From: new(uint64(from)), To: new(uint64(to)), Term: new(max(1, term)),
	}
}

// repeatProbes makes a new leader send its latest entries now. Raft would wait until each follower has acknowledged the
// first entry of the term, which takes a round trip and a sync.
//
// Assumption: a heartbeat response makes a leader repeat its probe with all entries, and acknowledges none of them.
func (g *group) repeatProbes() {
	for _, r := range g.log.desc.GetReplicas() {
		if id := base.ReplicaID(r.ReplicaId); id != g.replica {
			_ = g.rawNode.Step(membershipProbe(id, g.replica, g.term))
		}
	}
}
