package raftgroup

import (
	"maps"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// Hibernation
//
// A replica that has been idle for long hibernates: its group is dropped from memory. A hibernatedReplica keeps the
// state that is not in the store, which is the leader's identity and the fortifications that the replica gave or
// received. Any event that concerns the replica wakes it, that is, recreates the group.
//
// A leader wakes in its old term. Raft cannot start as a leader, so the group repeats the election that it has already
// won: it campaigns in the same term, for which its vote for itself is durable, and receives the same votes. Like any
// new leader, it then appends an empty entry. So each wake of a leader costs one write.
//
// The leader of a range that stands for a database shard keeps its lease while it hibernates, because the database
// serves under that lease. This is safe: the followers' promises stay in force, and every event that ends a lease early
// wakes the leader first.

// hibernatedReplica is the in-memory state of a hibernated replica.
type hibernatedReplica struct {
	keyspace        base.KeyspaceID
	replica         base.ReplicaID
	term            uint64
	lead            base.ReplicaID
	leading         bool
	leaseVisible    bool // readers still have the leader's lease
	noPriorPromises bool
	reconfiguring   bool // the range has learners, or a joint configuration
	fortification   fortification
	fortifications  []replicaFortification // promises that a leader has received
	nodes           []base.NodeID          // nodes of the range's other replicas

	// The replica's vote, and the bounds and terms of its log, which is fully applied.
	vote, last uint64
	truncated  TruncatedState
	terms      Terms
}

type replicaFortification struct {
	id            base.ReplicaID
	fortification Fortification
}

// group returns the group of a range, and wakes it if it hibernates. It returns nil if there is no replica.
func (l *Loop) group(id base.RangeID) *group {
	if g := l.groups[id]; g != nil {
		return g
	}
	if r := l.hibernated[id]; r != nil {
		return l.wake(id, r)
	}
	return nil
}

// scheduleHibernation sets the time of the next hibernation check, unless one is scheduled.
func (l *Loop) scheduleHibernation(g *group) {
	if l.cfg.HibernateAfter > 0 && g.hibernateAt == base.Never {
		g.hibernateAt = g.lastUsed.Add(l.cfg.HibernateAfter)
	}
}

// hibernateIfIdle hibernates a group that was idle since the check was scheduled, and reschedules the check otherwise.
func (l *Loop) hibernateIfIdle(g *group) {
	switch {
	case l.now.Sub(g.lastUsed) < l.cfg.HibernateAfter:
		g.hibernateAt = g.lastUsed.Add(l.cfg.HibernateAfter)
	case !l.canHibernate(g):
		g.hibernateAt = l.now.Add(l.cfg.HibernateAfter)
	default:
		l.hibernate(g)
	}
}

// canHibernate reports whether the store and a hibernatedReplica can hold the complete state of the group.
func (l *Loop) canHibernate(g *group) bool {
	if g.leading != g.quiescent() ||
		!g.leading && (!g.fortification.live || g.role != raft.StateFollower || g.lead != g.fortification.replica) {
		return false
	}
	if g.leading && g.lease.relinquished || g.ready || g.idNotDurable || g.idUnwritten ||
		g.staged != nil || g.log.desc == nil || g.barriers != nil {
		return false
	}
	idle := len(g.reads.waiting)+len(g.reads.rounds)+len(g.proposals.appended)+
		len(g.proposals.unappended)+len(g.snapshotTargets)+len(g.applying) == 0
	return idle && g.applied == g.log.last && g.log.hardState.GetCommit() == g.log.last && l.unsyncedBatch(g) == nil
}

func (l *Loop) hibernate(g *group) {
	assert.Debug(g.applied == g.log.last && g.emitted == g.applied,
		"a replica hibernates with entries that are not applied")
	r := &hibernatedReplica{
		replica:         g.replica,
		term:            g.term,
		lead:            g.lead,
		leading:         g.leading,
		noPriorPromises: g.noPriorPromises,
		fortification:   g.fortification,
		vote:            g.log.hardState.GetVote(),
		last:            g.log.last,
		truncated:       g.log.truncated,
		terms:           g.log.terms.clip(),
		keyspace:        g.keyspace(),
	}
	for _, id := range slices.Sorted(maps.Keys(g.lease.fortifications)) {
		r.fortifications = append(r.fortifications, replicaFortification{id, g.lease.fortifications[id]})
	}
	for _, rep := range g.log.desc.GetReplicas() {
		if n := base.NodeID(rep.NodeId); n != l.cfg.Node {
			r.nodes = append(r.nodes, n)
		}
		if rep.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER {
			r.reconfiguring = true
		}
	}
	r.nodes = slices.Clip(r.nodes)
	r.leaseVisible = g.lease.visible && base.KeyspaceID(g.log.desc.KeyspaceId).Managed()
	if !r.leaseVisible {
		l.revokeLeaseView(g)
	}
	l.endCandidacy(g)
	l.timers.set(g, base.Never)
	g.hibernateAt = base.Never
	l.updateCounts(g, false /* inMemory */)
	delete(l.groups, g.id)
	if r.leading {
		l.leaders++
	}
	l.hibernated[g.id] = r
	l.effects.Hibernated = append(l.effects.Hibernated, g.id)
}

// wake recreates the group of a hibernated replica.
func (l *Loop) wake(id base.RangeID, r *hibernatedReplica) *group {
	d := l.store.descriptor(id)
	if d == nil {
		return nil // the range was subsumed, and the loop will learn of it shortly (subsume.go)
	}
	delete(l.hibernated, id)
	ld := StoredReplica{
		ReplicaID: r.replica, HardState: &raftpb.HardState{Term: new(r.term), Vote: new(r.vote), Commit: new(r.last)},
		Truncated: r.truncated, LastIndex: r.last, Applied: r.last, Descriptor: d, terms: &r.terms,
	}
	if r.leading {
		l.leaders--
		ld.HardState.Term, ld.HardState.Vote = new(r.term-1), new(uint64(0))
	}
	g := l.add(id, r.replica, &ld)
	g.noPriorPromises, g.fortification = r.noPriorPromises, r.fortification
	g.woken = true
	if r.leading {
		l.resumeLeading(g, r)
	} else {
		l.resumeFollowing(g, r)
	}
	l.updateDeadline(g)
	l.reportChange(g) // at once, because this step may also destroy the replica or install a snapshot
	return g
}

// resumeFollowing makes a recreated group follow its former leader.
func (l *Loop) resumeFollowing(g *group, r *hibernatedReplica) {
	g.electionAt = base.Never
	if !g.fortification.live {
		l.resetElectionTimer(g)
	}
	follow(g.rawNode, r.replica, r.lead, r.term)
	l.discardReadies(g)
	g.nodes[r.lead] = r.fortification.node
	g.lastHeard = l.now
}

// resumeLeading makes a recreated group the leader of its former term.
func (l *Loop) resumeLeading(g *group, r *hibernatedReplica) {
	repeatCampaign(g.rawNode, r.term)
	l.discardReadies(g)
	for _, rep := range g.log.desc.GetReplicas() {
		if id := base.ReplicaID(rep.ReplicaId); id != g.replica && rep.Role != metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
			repeatVote(g.rawNode, g.replica, id, r.term)
		}
	}
	g.log.hardState = &raftpb.HardState{
		Term:   new(r.term),
		Vote:   new(uint64(g.replica)),
		Commit: new(g.log.hardState.GetCommit()),
	}
	g.term, g.role, g.lead, g.ballot = r.term, raft.StateLeader, g.replica, ballot{r.term, uint64(g.replica)}
	l.onRoleChanged(g)
	for _, f := range r.fortifications {
		g.lease.fortifications[f.id] = f.fortification
	}
	for _, rep := range g.log.desc.GetReplicas() {
		if id := base.ReplicaID(rep.ReplicaId); id != g.replica {
			g.lease.asked[id] = base.NodeID(rep.NodeId) // assume that every follower was sent a FortifyRequest
		}
	}
	g.lease.everValid, g.lease.visible = true, r.leaseVisible
}

// discardReadies discards the output of a group while it is recreated, because all of that output was sent or written
// before hibernation. It stops when the group becomes the leader, since the leader's output is new. A sole voter
// becomes the leader as soon as its own vote is counted.
func (l *Loop) discardReadies(g *group) {
	for g.rawNode.HasReady() && g.rawNode.BasicStatus().RaftState != raft.StateLeader {
		rd := g.rawNode.Ready()
		if rd.SoftState != nil {
			g.role, g.lead = rd.RaftState, base.ReplicaID(rd.Lead)
		}
		if !raft.IsEmptyHardState(rd.HardState) {
			g.term, g.log.hardState = rd.HardState.GetTerm(), rd.HardState
		}
		for _, m := range rd.Messages {
			if m.GetType() != raftpb.MsgStorageAppend {
				continue
			}
			for _, resp := range m.GetResponses() {
				if resp.GetTo() == uint64(g.replica) {
					_ = g.rawNode.Step(resp)
				}
			}
		}
	}
}

// hasQuorumSupport reports whether a hibernated leader certainly has the support of a quorum. During a
// reconfiguration, a majority of the replicas need not be a quorum, so the leader must wake to find out.
func (l *Loop) hasQuorumSupport(r *hibernatedReplica) bool {
	supporters := 1
	for _, f := range r.fortifications {
		if token, up := l.supportFrom(f.fortification.Node); up && token == f.fortification.Token {
			supporters++
		}
	}
	return !r.reconfiguring && 2*supporters > len(r.nodes)+1
}

// hasReplicaOn reports whether the range has another replica on one of nodes.
func (r *hibernatedReplica) hasReplicaOn(nodes []base.NodeID) bool {
	return slices.ContainsFunc(r.nodes, func(n base.NodeID) bool { return slices.Contains(nodes, n) })
}

// hibernatedStatus returns the status of a hibernated replica without waking it.
func (l *Loop) hibernatedStatus(id base.RangeID, r *hibernatedReplica) Status {
	ld := l.loadReplica(id)
	s := Status{
		Range:      id,
		Replica:    r.replica,
		Descriptor: ld.Descriptor,
		Term:       r.term,
		Leader:     r.lead,
		Commit:     ld.LastIndex,
		Applied:    ld.Applied,
		First:      ld.Truncated.Index + 1,
		Last:       ld.LastIndex,
		Quiescent:  r.leading,
	}
	if !r.leading {
		s.Role, s.Fortified = Follower, r.fortification.node
		isLocalLearner := func(x *metapb.Replica) bool {
			return base.ReplicaID(x.ReplicaId) == r.replica && x.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER
		}
		if slices.ContainsFunc(ld.Descriptor.GetReplicas(), isLocalLearner) {
			s.Role = Learner
		}
		return s
	}
	s.Role = Leader
	g := &group{id: id, replica: r.replica, term: r.term, role: raft.StateLeader, lead: r.replica, leading: true}
	g.log.desc = ld.Descriptor
	g.lease.fortifications, g.lease.stale = make(map[base.ReplicaID]Fortification), true
	for _, f := range r.fortifications {
		g.lease.fortifications[f.id] = f.fortification
	}
	l.fillLeaseStatus(g, &s)
	for _, rep := range ld.Descriptor.GetReplicas() {
		up := base.ReplicaID(rep.ReplicaId) == r.replica || l.fortificationHolds(g, base.ReplicaID(rep.ReplicaId))
		p := Progress{Replica: base.ReplicaID(rep.ReplicaId), State: "replicate", Recent: up}
		if up {
			p.Match = ld.LastIndex
		}
		s.Progress = append(s.Progress, p)
	}
	return s
}
