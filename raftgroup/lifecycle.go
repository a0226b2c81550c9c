package raftgroup

import (
	"errors"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

var (
	errDestroyed = errors.New("the replica was removed from this node")
	errReplaced  = errors.New("the replica's state was replaced by a snapshot")
)

// load creates the group of a stored replica, or returns nil if there is none. The node may have stopped after it
// applied the removal of the replica, but before it destroyed the replica. In that case load destroys it, because no
// other replica will contact it again.
func (l *Loop) load(id base.RangeID) *group {
	if l.hibernated[id] != nil {
		return nil // about to be subsumed (see subsume.go)
	}
	ld := l.loadReplica(id)
	switch {
	case ld.ReplicaID == 0:
		return nil
	case ld.ReplicaID < ld.Tombstone: // subsumed just before the node stopped
		l.writeTombstone(id, ld.Tombstone)
		return nil
	}
	g := l.add(id, ld.ReplicaID, &ld)
	if wasRemoved(ld.Descriptor, g.replica) {
		l.destroy(g, tombstoneFor(ld.Descriptor, l.cfg.Node), "removed from the range before the restart")
		return nil
	}
	return g
}

// groupOrLoad returns the group of a range, and loads its replica if necessary.
func (l *Loop) groupOrLoad(id base.RangeID) *group {
	if g := l.group(id); g != nil {
		return g
	}
	return l.load(id)
}

func (l *Loop) loadReplica(id base.RangeID) StoredReplica {
	ld := l.store.load(id)
	if t := l.tombstones[id]; t > ld.Tombstone {
		ld = StoredReplica{Tombstone: t} // destroyed in this step, which is not visible in the store yet
	}
	return ld
}

func (l *Loop) add(id base.RangeID, replica base.ReplicaID, ld *StoredReplica) *group {
	assert.Debug(l.groups[id] == nil, "a range has two groups in one loop")
	assert.Debug(replica >= ld.Tombstone, "a replica that was destroyed returns")
	g := l.newGroup(id, replica, ld)
	l.groups[id] = g
	l.updateDeadline(g)
	l.markReady(g)
	return g
}

// receive handles a message from another node.
func (l *Loop) receive(m *Message) {
	if m.Fortify != nil && m.Fortify.Kind == FortifyReleaseAck {
		l.onReleaseAcked(m)
		return
	}
	g := l.group(m.Range)
	if m.Fortify != nil && m.Fortify.Kind == FortifyRelease {
		l.ackRelease(m)
	}
	if m.StaleReplica != 0 {
		// An initialized replica of a subsumed range ignores this message from other nodes. Its left neighbour may
		// still need its data, and destroys the replica when applying the merge (subsume.go).
		awaitsMerge := m.StaleReplica == MergedTombstone && m.FromNode != l.cfg.Node && g != nil && g.log.desc != nil
		if g != nil && g.replica == m.ToReplica && g.replica < m.StaleReplica && !awaitsMerge {
			g.removalCommit = m.Commit
			l.destroy(g, m.StaleReplica, "removed from the range, according to "+m.FromNode.String())
		}
		return
	}
	if m.Fortify != nil {
		l.receiveFortifyMessage(g, m)
		return
	}
	if m.Raft == nil || m.Raft.GetType() == raftpb.MsgSnap {
		return // a snapshot is passed to Raft only when its data has arrived (Admin.Received)
	}
	g = l.resolveRecipient(g, m)
	if g == nil {
		return
	}
	l.recordContact(g, m)
	switch m.Raft.GetType() {
	case raftpb.MsgPreVote, raftpb.MsgVote:
		if l.withholdsVote(g, m) {
			return
		}
	case raftpb.MsgPreVoteResp:
		l.recordVoteRoundTrip(g)
		g.recordPeerCommit(m)
	case raftpb.MsgTimeoutNow:
		if m.Raft.GetTerm() == g.term && m.FromReplica == g.fortification.replica {
			l.defortify(g, false /* forgetLeader */) // the leader relinquished its lease before it sent this
			l.resetElectionTimer(g)
		}
	case raftpb.MsgAppResp:
		if l.awaitsSplit(g, m) {
			return
		}
	case raftpb.MsgHeartbeatResp:
		if l.isLateAnswer(g, m) {
			return
		}
		g.untagHeartbeatResponse(m.Raft)
	case raftpb.MsgReadIndex:
		if l.hasLease(g) {
			l.answerReadIndex(g, m)
			return
		}
		if g.answersReadIndexTooEarly() {
			return // the sender retries
		}
	case raftpb.MsgTransferLeader:
		return // only the leader's node transfers leadership
	}
	l.step(g, m, g.maybeSuppressResponse(m.Raft))
	l.markReady(g)
	if m.Raft.GetType() == raftpb.MsgPreVote {
		l.campaignIfLogNewer(g, m.Raft)
	}
}

// maybeSuppressResponse saves a message. If m is a MsgApp that only announces a new commit index, it returns an
// equivalent heartbeat whose response is dropped. A leader sends one such MsgApp per put to each follower, and the
// response would contain nothing new. A MsgApp without a new commit index is a probe and needs its response.
func (g *group) maybeSuppressResponse(m *raftpb.Message) *raftpb.Message {
	if m.GetType() != raftpb.MsgApp || len(m.GetEntries()) > 0 || m.GetTerm() != g.term ||
		g.role != raft.StateFollower || g.lead != base.ReplicaID(m.GetFrom()) {
		return m
	}
	to := min(m.GetCommit(), m.GetIndex())
	if t, err := g.log.Term(m.GetIndex()); err != nil || t != m.GetLogTerm() || to <= g.log.hardState.GetCommit() {
		return m
	}
	return commitHeartbeat(m, to)
}

// resolveRecipient returns the replica that a message is addressed to, and creates the replica if necessary. It returns
// nil if the sender or the receiver was removed from the range.
func (l *Loop) resolveRecipient(g *group, m *Message) *group {
	if g == nil {
		g = l.load(m.Range)
		if g == nil {
			return l.create(m)
		}
	}
	if l.rejectIfSenderRemoved(g, m) {
		return nil
	}
	switch {
	case m.ToReplica < g.replica:
		return nil // for a removed replica; IDs are never reused
	case m.ToReplica > g.replica:
		if !fromLeader(m.Raft) {
			return nil
		}
		l.destroy(g, m.ToReplica, "replaced by a newer replica")
		return l.create(m)
	}
	return g
}

// rejectIfSenderRemoved reports whether the sender was removed from the range, and if so, notifies the sender. It does
// this even if the message is addressed to an earlier replica on this node. All replicas that the sender knows may have
// been removed too, and then it could not learn of its removal in any other way.
func (l *Loop) rejectIfSenderRemoved(g *group, m *Message) bool {
	if g.idNotDurable || !wasRemoved(g.log.desc, m.FromReplica) {
		return false
	}
	l.effects.Messages = append(l.effects.Messages, Message{
		Range: m.Range, FromNode: l.cfg.Node, ToNode: m.FromNode, FromReplica: g.replica, ToReplica: m.FromReplica,
		StaleReplica: tombstoneFor(g.log.desc, m.FromNode), Commit: new(g.knownCommit()),
	})
	return true
}

// wasRemoved reports whether the range once had this replica and no longer has it.
func wasRemoved(d *metapb.RangeDescriptor, id base.ReplicaID) bool {
	if d == nil || uint64(id) >= d.NextReplicaId {
		return false
	}
	for _, r := range d.Replicas {
		if base.ReplicaID(r.ReplicaId) == id {
			return false
		}
	}
	return true
}

// tombstoneFor returns the ID below which all replicas of the range on a node have been removed. That is the ID of the
// node's current replica, or the next unused ID if the node has no replica.
func tombstoneFor(d *metapb.RangeDescriptor, node base.NodeID) base.ReplicaID {
	for _, r := range d.Replicas {
		if base.NodeID(r.NodeId) == node {
			return base.ReplicaID(r.ReplicaId)
		}
	}
	return base.ReplicaID(d.NextReplicaId)
}

// create creates an uninitialized replica for a message from a leader, or from a candidate that needs its vote
// (deferEarlyVote), unless a tombstone prevents it.
func (l *Loop) create(m *Message) *group {
	ld := l.loadReplica(m.Range)
	if ld.Tombstone != MergedTombstone && l.refuseAsRemoved(m, ld.LastCommit) {
		return nil
	}
	if !fromLeader(m.Raft) && ld.Tombstone != MergedTombstone {
		if splitOverdue := l.deferEarlyVote(m); !splitOverdue {
			return nil
		}
	}
	if m.ToReplica < ld.Tombstone || m.ToReplica < ld.ReplicaID {
		l.notifyMerged(m, ld.Tombstone)
		return nil
	}
	return l.add(m.Range, m.ToReplica, &StoredReplica{Tombstone: ld.Tombstone})
}

// fromLeader reports whether only leaders send this type of message.
func fromLeader(m *raftpb.Message) bool {
	switch m.GetType() {
	case raftpb.MsgApp, raftpb.MsgHeartbeat, raftpb.MsgSnap:
		return true
	}
	return false
}

// recordContact records the time and the node of the sender, before Raft processes its message.
func (l *Loop) recordContact(g *group, m *Message) {
	if g.nodeOf(m.FromReplica) != m.FromNode {
		g.nodes[m.FromReplica] = m.FromNode
	}
	if g.role == raft.StateLeader {
		g.lastContact[m.FromReplica] = l.now
		if l.isActivity(g, m) {
			g.lastActivity = l.now
		}
	}
	switch {
	case fromLeader(m.Raft):
		if m.Raft.GetTerm() >= g.term {
			g.lastHeard = l.now
		}
	case m.Raft.GetType() == raftpb.MsgPreVote, m.Raft.GetType() == raftpb.MsgVote:
		// Followers are never ticked, so Raft never times out their leader, and would reject vote requests forever.
		lost := l.supportWithdrawn(g) || l.now.Sub(g.lastHeard) >= l.cfg.electionTimeout()
		if g.role != raft.StateLeader && g.lead != 0 && lost && !g.fortification.live {
			_ = g.rawNode.ForgetLeader()
		}
	}
}

// destroy destroys a replica: it deletes all its data and leaves a tombstone.
func (l *Loop) destroy(g *group, tombstone base.ReplicaID, why string) {
	assert.Debug(l.groups[g.id] == g, "a group is destroyed twice, or after it was replaced")
	tombstone = max(tombstone, g.replica+1)
	g.destroyed = true
	l.endCandidacy(g)
	l.timers.set(g, base.Never)
	l.updateDeadline(g)
	delete(l.groups, g.id)
	l.tombstones[g.id] = tombstone
	l.effects.Failed = g.proposals.failAmbiguous(errDestroyed, l.effects.Failed)
	l.failReads(g, func(*round) bool { return true }, true /* alsoWaiting */)
	l.dropStaged(g)
	l.endLease(g, g.term)
	l.failBarriers(g, &base.RangeMoved{Range: g.id})
	write := Append{Range: g.id, Destroy: tombstone}
	if c := g.lastCommit(); c.Index != 0 && tombstone != MergedTombstone {
		write.LastCommit = &c
	}
	l.effects.Appends = append(l.effects.Appends, write)
	l.effects.Changes = append(l.effects.Changes, StateChange{
		Range: g.id, Replica: g.replica, Destroyed: true, Descriptor: g.log.desc, Reason: why,
	})
}
