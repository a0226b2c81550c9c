package raftgroup

import (
	"fmt"
	"slices"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// group is a replica of a range: its RawNode, the in-memory part of its log, and the requests that wait for it.
type group struct {
	id       base.RangeID
	replica  base.ReplicaID
	rawNode  *raft.RawNode
	log      logView
	logger   *raftLogger
	instance uint64 // distinguishes this group from earlier groups of the same replica

	// Raft's state as of the last Ready. It is cached here because RawNode.Status allocates.
	role raft.StateType
	term uint64
	lead base.ReplicaID

	ballot   ballot // term and vote of the last HardState that was emitted
	applied  uint64 // last index that the driver reported as applied
	emitted  uint64 // last index emitted in an Apply effect
	applying []pendingApply
	reported StateChange // the last reported StateChange

	lease           lease         // used while the replica leads
	fortification   fortification // used while the replica follows
	origin          splitOrigin   // zero unless this process has applied the split that created the range
	failover        Failover      // why the replica gave up on its leader; reset once the next leader is known
	deferredVote    *raftpb.Message
	deferredVoteAt  base.Instant // when deferredVote, a vote request, arrived
	noPriorPromises bool         // created by this process, so no earlier process made promises for the replica
	failedElections int          // consecutive campaigns after which no leader was known
	peerCommit      KnownCommit  // the latest entry that the answer to a pre-vote has named
	removalCommit   *KnownCommit // the entry that a notice of this replica's removal has named, or nil
	campaigning     bool         // counted in Loop.candidates
	queued          bool         // in Loop.campaignQueue
	leading         bool         // role == StateLeader as of the last onRoleChanged
	countedLeader   bool         // counted in Loop.leaders
	countedAwake    bool         // counted in Loop.awake
	woken           bool         // recreated after hibernation, not reported yet
	lastUsed        base.Instant // last markReady or Admin.KeepAwake; hibernation counts from here
	hibernateAt     base.Instant // when to check whether the replica can hibernate
	lastActivity    base.Instant // on a leader: last event that delays quiescence (see isActivity)
	lastTick        base.Instant

	heapIndex        int          // index in the heap of deadlines, or -1
	deadline         base.Instant // when the next timer fires; see updateDeadline
	nextTick         base.Instant // only set on a leader
	electionAt       base.Instant // when the election timer fires; not set on a leader
	campaignedAt     base.Instant // start of the last campaign after an election timeout
	campaignRetryAt  base.Instant // earliest time of the next campaign after a failed one
	readsExpireAt    base.Instant // when the oldest read times out
	barrierExpiresAt base.Instant // when the first write barrier expires
	lastHeard        base.Instant // when the last message from the leader arrived
	lastVote         base.Instant // last granted vote or pre-vote; the candidate has one timeout from then to win

	lastBatch    uint64 // sequence number of the last batch with appends of this group
	ready        bool   // in Loop.ready
	destroyed    bool
	idUnwritten  bool // the ReplicaID was not emitted yet
	idNotDurable bool // the ReplicaID may not be durable yet: send nothing

	nodes           map[base.ReplicaID]base.NodeID  // nodes of senders that the descriptor does not list
	lastContact     map[base.ReplicaID]base.Instant // on a leader: last message of each replica
	snapshotTargets []base.ReplicaID                // replicas to which a snapshot is being sent
	proposals       proposals
	reads           reads
	barriers        *writeBarriers    // nil unless a reader holds a write barrier
	staged          *ReceivedSnapshot // snapshot that was passed to Raft during this step
}

// ballot is the part of a HardState that must be durable. The commit index can be recovered from the applied index and
// from the leader, so it is only written together with a new term or vote. Otherwise HardStates would be most of a
// range's writes: three per put.
type ballot struct{ term, vote uint64 }

// pendingApply is an Apply effect that the driver has not completed.
type pendingApply struct {
	index uint64
	resp  []*raftpb.Message
}

// newGroup creates a group from the stored state. For a new replica, nothing is written yet.
func (l *Loop) newGroup(id base.RangeID, replica base.ReplicaID, ld *StoredReplica) *group {
	g := &group{
		id:               id,
		replica:          replica,
		instance:         l.instances,
		logger:           &raftLogger{},
		applied:          ld.Applied,
		emitted:          ld.Applied,
		idUnwritten:      ld.ReplicaID == 0,
		idNotDurable:     ld.ReplicaID == 0,
		noPriorPromises:  ld.ReplicaID == 0,
		nodes:            make(map[base.ReplicaID]base.NodeID),
		lastContact:      make(map[base.ReplicaID]base.Instant),
		heapIndex:        -1,
		nextTick:         base.Never,
		readsExpireAt:    base.Never,
		barrierExpiresAt: base.Never,
		hibernateAt:      base.Never,
		lastHeard:        l.now,
		lastVote:         l.now.Add(-l.cfg.electionTimeout()),
		lastActivity:     l.now,
		lastUsed:         l.now,
	}
	l.instances++
	hard := ld.HardState
	if hard == nil {
		hard = &raftpb.HardState{}
	}
	g.ballot = ballot{hard.GetTerm(), hard.GetVote()}
	if hard.GetCommit() < ld.Applied {
		// The stored commit index may be old. Applied entries are committed.
		hard = &raftpb.HardState{Term: new(hard.GetTerm()), Vote: new(hard.GetVote()), Commit: new(ld.Applied)}
	}
	assert.That(ld.Applied >= ld.Truncated.Index, "%s: the log is truncated at %d, but only %d is applied",
		id, ld.Truncated.Index, ld.Applied)
	var terms Terms
	if ld.terms != nil {
		terms = *ld.terms
	} else {
		terms = loadTerms(ld.Truncated.Index+1, ld.LastIndex, func(i uint64) uint64 { return l.store.term(id, i) })
	}
	g.log = logView{
		store: l.store, id: id, truncated: ld.Truncated, last: ld.LastIndex, terms: terms, hardState: hard,
		desc: ld.Descriptor, applied: ld.Applied,
	}
	g.term = hard.GetTerm()
	cfg := &raft.Config{
		ID: uint64(replica), ElectionTick: l.cfg.ElectionTicks, HeartbeatTick: 1, Storage: &g.log, Applied: ld.Applied,
		AsyncStorageWrites: true, MaxSizePerMsg: l.cfg.MaxMessageBytes, MaxCommittedSizePerReady: l.cfg.MaxApplyBytes,
		MaxUncommittedEntriesSize: l.cfg.MaxUncommittedBytes, MaxInflightMsgs: l.cfg.MaxInflightMessages,
		MaxInflightBytes: l.cfg.MaxInflightBytes, CheckQuorum: true, PreVote: true, StepDownOnRemoval: true,
		DisableProposalForwarding: true, Logger: g.logger,
	}
	var err error
	g.rawNode, err = raft.NewRawNode(cfg)
	assert.That(err == nil, "%s: invalid raft configuration: %v", id, err)
	l.resetElectionTimer(g)
	if step := int64(l.takeoverHeadStart(g)); l.cfg.Supports != nil && step > 0 && g.isVoter() {
		// Wait only for the replicas earlier in the takeover order, and for promises that may be in force.
		g.electionAt = l.now.Add(time.Duration(int64(g.takeoverOrder())*step + l.rand.Int63n(step)))
	}
	return g
}

// termChanged reports whether a message of this step has raised the term. g.term is only updated at the end of the
// step, and the replica may already have voted in the new term.
func (g *group) termChanged() bool { return g.rawNode.BasicStatus().GetTerm() != g.term }

// isVoter reports whether this replica is a voter in the applied configuration.
func (g *group) isVoter() bool {
	for _, r := range g.log.desc.GetReplicas() {
		if base.ReplicaID(r.ReplicaId) == g.replica {
			return r.Role != metapb.ReplicaRole_REPLICA_ROLE_LEARNER
		}
	}
	return false
}

// canTransferTo reports whether leadership can be transferred to a replica. Raft silently ignores invalid transfers.
func (g *group) canTransferTo(id base.ReplicaID) bool {
	return id != g.replica && slices.ContainsFunc(g.log.desc.GetReplicas(), func(r *metapb.Replica) bool {
		return base.ReplicaID(r.ReplicaId) == id && r.Role != metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	})
}

// nodeOf returns the node of a replica, or 0 if unknown.
func (g *group) nodeOf(id base.ReplicaID) base.NodeID {
	for _, r := range g.log.desc.GetReplicas() {
		if base.ReplicaID(r.ReplicaId) == id {
			return base.NodeID(r.NodeId)
		}
	}
	return g.nodes[id]
}

// notLeader returns an error that redirects the client to the leader.
func (g *group) notLeader() error {
	e := &base.NotLeader{Range: g.id}
	if g.lead != 0 && g.lead != g.replica {
		e.HintNode, e.HintReplica = g.nodeOf(g.lead), g.lead
	}
	return e
}

// inTouch reports whether the leader has heard from a replica within an election timeout. A quiescent leader gets no
// messages, so a valid fortification counts too. Raft's RecentActive is less precise, because each CheckQuorum resets
// it.
func (l *Loop) inTouch(g *group, id base.ReplicaID) bool {
	at, ok := g.lastContact[id]
	return id == g.replica || ok && l.now.Sub(at) < l.cfg.electionTimeout() ||
		g.quiescent() && l.fortificationHolds(g, id)
}

// soleVoter reports whether this replica is the only voter.
func (g *group) soleVoter() bool {
	sole := false
	for _, r := range g.log.desc.GetReplicas() {
		switch {
		case r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER:
		case r.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER || base.ReplicaID(r.ReplicaId) != g.replica:
			return false // another voter, or a joint configuration
		default:
			sole = true
		}
	}
	return sole
}

// ownTermApplied reports whether the leader has applied an entry of its own term. Before that, it does not know what
// earlier leaders committed.
func (g *group) ownTermApplied() bool {
	t, err := g.log.Term(g.applied)
	return err == nil && t == g.term
}

// collectReady processes the group's Readys and adds the results to the effects. HasReady is expensive, so it is only
// called again if new work is possible.
func (l *Loop) collectReady(g *group) {
	for more := true; more && !g.destroyed && g.rawNode.HasReady(); {
		rd := g.rawNode.Ready()
		more = rd.SoftState != nil // a new role can cause more work
		if rd.SoftState != nil {
			g.role, g.lead = rd.RaftState, base.ReplicaID(rd.Lead)
			l.onRoleChanged(g)
		}
		if !raft.IsEmptyHardState(rd.HardState) {
			if rd.HardState.GetTerm() != g.term {
				g.term = rd.HardState.GetTerm()
				l.failRounds(g) // Raft drops pending ReadIndex requests when the term changes
			}
			if rd.HardState.GetCommit() != g.log.hardState.GetCommit() {
				g.lastActivity = l.now // followers must learn the commit index before the leader quiesces
			}
			assert.That(rd.HardState.GetCommit() >= g.log.hardState.GetCommit(), "the commit index decreases")
			g.log.hardState = rd.HardState
		}
		for _, m := range rd.Messages {
			switch m.GetType() {
			case raftpb.MsgStorageAppend:
				l.emitAppend(g, m)
			case raftpb.MsgStorageApply:
				l.emitApply(g, m)
			default:
				l.emitMessage(g, m)
			}
		}
		for i := range rd.ReadStates {
			l.onReadState(g, &rd.ReadStates[i])
		}
		more = more || g.ready || g.emitted < g.log.hardState.GetCommit()
	}
	if assert.Expensive && !g.destroyed {
		assert.That(!g.rawNode.HasReady(), "%s: Raft has a Ready that no step processes", g.id)
	}
	if g.fortification.live && g.term > g.fortification.term && g.lead != 0 && g.role != raft.StateLeader {
		l.defortify(g, false /* forgetLeader */) // a later leader was elected
		l.resetElectionTimer(g)
	}
	l.reportChange(g)
}

// emitAppend converts a MsgStorageAppend to Append effects, and keeps the responses that wait for the write.
func (l *Loop) emitAppend(g *group, m *raftpb.Message) {
	for _, resp := range m.GetResponses() {
		// Record a vote before it is durable, so that the replica does not campaign against the candidate if its
		// promise to the old leader ends during the sync.
		l.recordVote(g, resp)
	}
	a := Append{Range: g.id}
	if m.Term != nil && (ballot{m.GetTerm(), m.GetVote()} != g.ballot || m.GetSnapshot() != nil) {
		a.HardState = &raftpb.HardState{Term: m.Term, Vote: m.Vote, Commit: m.Commit}
		assert.That(m.GetTerm() >= g.ballot.term, "a replica stores an earlier term")
		assert.That(m.GetTerm() > g.ballot.term || g.ballot.vote == 0 || g.ballot.vote == m.GetVote(),
			"a replica changes its vote within a term")
		g.ballot = ballot{m.GetTerm(), m.GetVote()}
	}
	installed := false
	if snap := m.GetSnapshot(); !raft.IsEmptySnap(snap) {
		// Entries after the snapshot need their own Append, because the snapshot replaces the log.
		a.HardState = l.emitInstall(g, snap, a.HardState)
		installed = true
	}
	if len(m.GetEntries()) > 0 {
		a.Entries = m.GetEntries()
		a.OldLast = g.log.append(a.Entries)
		l.commands = g.proposals.onAppend(a.Entries, l.commands)
	}
	if g.idUnwritten {
		a.ReplicaID, g.idUnwritten = g.replica, false
	}
	if a.Entries != nil || a.HardState != nil || a.ReplicaID != 0 {
		l.effects.Appends = append(l.effects.Appends, a)
	} else if !installed {
		l.deferResponses(g, m.GetResponses())
		return
	}
	g.lastBatch = l.lastSeq + 1
	l.batch.responses = append(l.batch.responses, responses{g, m.GetResponses()})
}

// deferResponses handles responses that need no write themselves. They may still refer to pending appends of the group,
// so they are held back until those appends are durable. Without pending appends, they are delivered at once.
func (l *Loop) deferResponses(g *group, ms []*raftpb.Message) {
	if b := l.unsyncedBatch(g); b != nil && len(ms) > 0 {
		b.responses = append(b.responses, responses{g, ms})
		return
	}
	l.deliverResponses(g, ms)
}

// emitApply converts a MsgStorageApply to an Apply effect.
func (l *Loop) emitApply(g *group, m *raftpb.Message) {
	entries := m.GetEntries()
	first, last := entries[0], entries[len(entries)-1]
	assert.That(first.GetIndex() == g.emitted+1, "%s: entries from %d to apply, want them to follow %d",
		g.id, first.GetIndex(), g.emitted)
	assert.That(last.GetIndex() <= g.log.hardState.GetCommit(), "an entry is applied before it is committed")
	g.emitted = last.GetIndex()
	g.applying = append(g.applying, pendingApply{index: last.GetIndex(), resp: m.GetResponses()})
	l.effects.Applies = append(l.effects.Applies, Apply{Range: g.id, Entries: entries})
	l.effects.Failed = g.proposals.onCommitted(last.GetIndex(), g.log.Term, g.notLeader, l.effects.Failed)
	l.effects.Failed = g.proposals.onTermCommitted(last.GetTerm(), g.notLeader, l.effects.Failed)
}

// emitMessage emits a message to another replica. A MsgSnap becomes a request that the driver send a snapshot.
func (l *Loop) emitMessage(g *group, m *raftpb.Message) {
	to := base.ReplicaID(m.GetTo())
	out := Message{
		Range: g.id, FromNode: l.cfg.Node, ToNode: g.nodeOf(to), FromReplica: g.replica, ToReplica: to, Raft: m,
	}
	l.recordVote(g, m)
	if m.GetType() == raftpb.MsgSnap {
		l.emitSnapshot(g, out)
		return
	}
	switch {
	case out.ToNode == 0 || g.idNotDurable:
		return // unknown address, or an ID that is not durable yet; Raft retries
	case m.GetFrom() != uint64(g.replica):
		return // Raft wants to forward another replica's request; the original sender retries instead
	case wantsNoResponse(m):
		return
	}
	assert.Debug(m.GetType() != raftpb.MsgTimeoutNow || !g.lease.visible,
		"a leader hands over while readers still have its lease")
	g.tagHeartbeat(m)
	g.addCommitIndex(m)
	if m.GetType() == raftpb.MsgPreVoteResp {
		attachCommit(m, g.knownCommit())
	}
	l.effects.Messages = append(l.effects.Messages, out)
}

// recordVote notes the time of a granted vote or pre-vote, which gives the candidate time to win.
func (l *Loop) recordVote(g *group, m *raftpb.Message) {
	switch t := m.GetType(); {
	case m.GetReject() || m.GetTo() == uint64(g.replica):
	case t == raftpb.MsgVoteResp, t == raftpb.MsgPreVoteResp && l.cfg.Supports != nil:
		g.lastVote = l.now
	}
}

// deliverResponses delivers responses that waited for a write, to this replica or to others.
func (l *Loop) deliverResponses(g *group, ms []*raftpb.Message) {
	for _, m := range ms {
		if g.destroyed {
			return
		}
		if m.GetTo() == uint64(g.replica) {
			_ = g.rawNode.Step(m) // errors only concern messages of unknown peers
			l.markReady(g)
		} else {
			l.emitMessage(g, m)
		}
	}
}

// onRoleChanged updates timers, lease and pending requests after a change of role or leader.
func (l *Loop) onRoleChanged(g *group) {
	switch {
	case g.role == raft.StateLeader && !g.leading:
		g.leading, g.failedElections = true, 0
		g.nextTick, g.electionAt, g.lastActivity = l.now.Add(l.cfg.TickInterval), base.Never, l.now
		g.proposals.onElected(g.log.last)
		l.startLease(g)
	case g.role != raft.StateLeader && g.leading:
		g.leading, g.nextTick = false, base.Never
		l.endLease(g, g.term)
		l.failBarriers(g, g.notLeader())
		l.resetElectionTimer(g)
	}
	if g.lead == 0 || g.role != raft.StateLeader {
		l.failRounds(g)
	}
	if g.lead != 0 {
		g.failedElections = 0
		l.endCandidacy(g)
	}
	l.updateDeadline(g)
}

// reportChange emits a StateChange if the role, term, leader or descriptor changed.
func (l *Loop) reportChange(g *group) {
	change := StateChange{
		Range: g.id, Replica: g.replica, Role: g.roleNow(), Term: g.term, Leader: g.lead, LeaderNode: g.nodeOf(g.lead),
		Descriptor: g.log.desc,
	}
	unchanged := change.Role == g.reported.Role && change.Term == g.reported.Term &&
		change.Leader == g.reported.Leader &&
		change.LeaderNode == g.reported.LeaderNode && change.Descriptor == g.reported.Descriptor
	if g.destroyed || unchanged {
		return
	}
	if g.role == raft.StateCandidate {
		change.CampaignIndex = g.log.last
	} else if g.role == raft.StateLeader && g.term == g.reported.Term {
		change.CampaignIndex = g.reported.CampaignIndex
	}
	g.reported = change
	change.Woken, g.woken = g.woken, false
	if g.lead != 0 && g.term > g.fortification.term {
		// Report a failover only if this replica voted for the new leader. If it did not vote, it may itself have been
		// cut off while the old leader was healthy.
		if g.log.hardState.GetVote() == uint64(g.lead) && change.LeaderNode != g.failover.Node {
			change.Failover = g.failover
		}
		g.failover = Failover{}
	}
	change.Reason = g.logger.take()
	l.effects.Changes = append(l.effects.Changes, change)
}

func (g *group) roleNow() Role {
	switch g.role {
	case raft.StateLeader:
		return Leader
	case raft.StateCandidate, raft.StatePreCandidate:
		return Candidate
	}
	if g.log.desc != nil && !g.isVoter() {
		return Learner
	}
	return Follower
}

// raftLogger is the logger of a RawNode. It keeps the last message, which becomes the Reason of the next StateChange.
// It writes no logs.
type raftLogger struct {
	format string
	args   []any
}

// take returns and clears the last message. Formatting happens here, because most messages are never used.
func (r *raftLogger) take() string {
	if r.format == "" {
		return ""
	}
	s := fmt.Sprintf(r.format, r.args...)
	r.format, r.args = "", nil
	return s
}

func (r *raftLogger) record(format string, args ...any) { r.format, r.args = format, args }

func (r *raftLogger) Debug(...any)                {}
func (r *raftLogger) Debugf(string, ...any)       {}
func (r *raftLogger) Info(v ...any)               { r.record("%s", fmt.Sprint(v...)) }
func (r *raftLogger) Infof(f string, v ...any)    { r.record(f, v...) }
func (r *raftLogger) Warning(v ...any)            { r.record("%s", fmt.Sprint(v...)) }
func (r *raftLogger) Warningf(f string, v ...any) { r.record(f, v...) }
func (r *raftLogger) Error(v ...any)              { r.record("%s", fmt.Sprint(v...)) }
func (r *raftLogger) Errorf(f string, v ...any)   { r.record(f, v...) }
func (r *raftLogger) Fatal(v ...any)              { panic(raftPanic("raft: " + fmt.Sprint(v...))) }
func (r *raftLogger) Fatalf(f string, v ...any)   { panic(raftPanic("raft: " + fmt.Sprintf(f, v...))) }
func (r *raftLogger) Panic(v ...any)              { panic(raftPanic("raft: " + fmt.Sprint(v...))) }
func (r *raftLogger) Panicf(f string, v ...any)   { panic(raftPanic("raft: " + fmt.Sprintf(f, v...))) }
