package raftgroup

import (
	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/internal/base"
)

// Learning of a commit without a leader
//
// A replica normally learns from its leader that an entry is committed. That is not enough for the entry that removes
// a voter. The removed replica may apply the entry and destroy itself, while a remaining voter misses the commit index,
// or forgets it in a crash. That voter then campaigns in the old configuration, where it may need the vote of the
// removed replica. No leader is elected, so no leader ever repeats the commit index.
//
// So each answer to a pre-vote names the last entry that its sender knows to be committed, as in TiKV's raft-rs. The
// node of a removed replica keeps that entry beside the tombstone, and refuses pre-votes with it. A candidate whose
// election fails commits the entry before it campaigns again.
//
// A replica may also be destroyed by a notice of its removal, before it has heard that the entry is committed. So the
// notice names a committed entry too. Otherwise that knowledge would be lost together with the notice's sender.
//
// The index and the term of the entry identify the whole log up to it, but they do not suffice. The entry may have been
// committed in a later term than its own, and the leader of a term in between may have other entries (Ongaro 2014,
// figure 3.7). The candidate must refuse that leader from now on, so it must also have reached the sender's term.

// KnownCommit is an entry that a replica knows to be committed. The zero value names no entry.
type KnownCommit struct {
	Replica        base.ReplicaID
	Term           uint64 // the entry was committed in this term or an earlier one
	Index, LogTerm uint64 // of the entry
}

// knownCommit returns the last entry that this replica knows to be committed.
func (g *group) knownCommit() KnownCommit {
	index := g.log.hardState.GetCommit()
	logTerm, err := g.log.Term(index)
	if err != nil || index == 0 {
		return KnownCommit{}
	}
	return KnownCommit{Replica: g.replica, Term: g.term, Index: index, LogTerm: logTerm}
}

// lastCommit returns the entry that a removed replica keeps beside its tombstone.
func (g *group) lastCommit() KnownCommit {
	own, told := g.knownCommit(), g.removalCommit
	if told == nil || told.Index <= own.Index {
		return own
	}
	return KnownCommit{Replica: g.replica, Term: max(g.term, told.Term), Index: told.Index, LogTerm: told.LogTerm}
}

// refuseAsRemoved answers a pre-vote request for a removed replica, whose last known commit is c. It reports whether m
// is such a request. It ignores requests for other replicas, because after a recovery those may have had another log.
func (l *Loop) refuseAsRemoved(m *Message, c KnownCommit) bool {
	if m.Raft.GetType() != raftpb.MsgPreVote || c.Index == 0 || m.ToReplica != c.Replica {
		return false
	}
	refusal := &raftpb.Message{
		Type:   raftpb.MsgPreVoteResp.Enum(),
		From:   new(uint64(m.ToReplica)),
		To:     new(uint64(m.FromReplica)),
		Term:   new(c.Term),
		Reject: new(true),
	}
	attachCommit(refusal, c)
	l.effects.Messages = append(l.effects.Messages, Message{
		Range:       m.Range,
		FromNode:    l.cfg.Node,
		ToNode:      m.FromNode,
		FromReplica: m.ToReplica,
		ToReplica:   m.FromReplica,
		Raft:        refusal,
	})
	return true
}

// attachCommit adds a committed entry to the answer to a pre-vote, unless the candidate would infer too low a term.
func attachCommit(answer *raftpb.Message, c KnownCommit) {
	if c.Index != 0 && c.Term <= impliedTerm(answer) {
		answer.Commit, answer.LogTerm = new(c.Index), new(c.LogTerm)
	}
}

// impliedTerm returns the term that a candidate has at least, once it has processed the answer to its pre-vote. A
// refusal has the term of its sender, which the candidate adopts. A grant has the term that the candidate asks for.
func impliedTerm(answer *raftpb.Message) uint64 {
	if answer.GetReject() {
		return answer.GetTerm()
	}
	return answer.GetTerm() - 1
}

// recordPeerCommit remembers the committed entry in the answer to a pre-vote, if the local log has that entry.
func (g *group) recordPeerCommit(m *Message) {
	c := KnownCommit{
		Replica: m.FromReplica,
		Term:    impliedTerm(m.Raft),
		Index:   m.Raft.GetCommit(),
		LogTerm: m.Raft.GetLogTerm(),
	}
	if logTerm, err := g.log.Term(c.Index); err == nil && logTerm == c.LogTerm && c.Index > g.peerCommit.Index {
		g.peerCommit = c
	}
}

// adoptPeerCommit commits the entry that another replica has reported as committed. It ends a campaign that is under
// way, so it is only called before the next one. The replica must not be the leader.
func (g *group) adoptPeerCommit() {
	c, st := g.peerCommit, g.rawNode.BasicStatus()
	if c.Index > st.GetCommit() && c.Term <= st.GetTerm() {
		commitIfLogMatches(g.rawNode, c.Index, c.LogTerm)
	}
}
