package raftgroup

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// Loop runs the Raft groups of many ranges. It is not safe for concurrent use.
type Loop struct {
	cfg        Config
	store      *stepStore
	rand       *base.Rand
	now        base.Instant
	groups     map[base.RangeID]*group             // iterate in sorted order if the order can change the effects
	hibernated map[base.RangeID]*hibernatedReplica // the same rule for iteration applies
	timers     timers
	ready      []*group // groups whose Ready is due in this step, in the order of events
	effects    Effects

	lastSeq        uint64  // sequence number of the last batch
	batch          batch   // the batch of this step
	inflight       []batch // batches that are not durable yet, in order
	lastRound      uint64  // sequence number of the last ReadIndex round
	instances      uint64  // number of groups created
	leaders, awake int     // number of leaders, and of leaders that are not quiescent

	releases      map[releaseKey]*pendingRelease // releases of follower promises, resent until acknowledged
	nextReleaseAt base.Instant                   // when the next release is due
	candidates    int                            // number of groups that campaign
	voteRoundTrip time.Duration                  // smoothed time until a candidate's pre-vote is answered
	campaignQueue []*group                       // groups that wait to campaign
	leaderless    []leaderlessReplica            // hibernated followers that lost their leader
	leaseRechecks []base.RangeID                 // hibernated leaders whose lease must be rechecked
	promises      map[base.NodeID]PromiseChange  // support promised by this node to others
	silentUntil   base.Instant                   // end of Config.SilenceLimit

	nextLapseCheck base.Instant // when a follower may give up on a silent leader

	earlyVotes map[base.RangeID]earlyVote      // vote requests for ranges that do not exist here yet
	proposing  []*group                        // groups with proposals of this step
	tombstones map[base.RangeID]base.ReplicaID // tombstones of this step, not yet visible in the store
	commands   []Command                       // reusable buffer for decoding entries
}

// batch holds the Raft responses that wait for a batch of appends to be durable.
type batch struct {
	seq       uint64
	responses []responses
}

// responses are the Raft messages of one group that wait for a batch.
type responses struct {
	group *group
	msgs  []*raftpb.Message
}

// NewLoop returns a Loop without groups.
func NewLoop(cfg Config, now base.Instant) (*Loop, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("raft loop: %w", err)
	}
	return &Loop{
		cfg: cfg, store: &stepStore{store: cfg.Store}, rand: base.NewRand(cfg.Seed), now: now,
		groups: make(map[base.RangeID]*group), hibernated: make(map[base.RangeID]*hibernatedReplica),
		earlyVotes: make(map[base.RangeID]earlyVote), tombstones: make(map[base.RangeID]base.ReplicaID),
		promises: make(map[base.NodeID]PromiseChange), silentUntil: now.Add(cfg.SilenceLimit),
		releases: make(map[releaseKey]*pendingRelease), nextReleaseAt: base.Never, nextLapseCheck: base.Never,
	}, nil
}

// Step processes events and returns the effects, which are valid until the next Step. If the LogStore fails, or a
// leader contradicts the committed log of a replica (*Contradiction), this and all later calls return the error. In
// that case, only some of the events were processed.
func (l *Loop) Step(now base.Instant, ev *Events) (eff *Effects, err error) {
	if l.store.err != nil {
		return nil, l.store.err
	}
	defer l.store.recoverFailure(&err)
	l.now = max(now, l.now)
	l.effects.reset()
	clear(l.tombstones)
	l.onDurable(ev.Durable)
	for i := range ev.Promised {
		l.onPromised(&ev.Promised[i])
	}
	if len(ev.Supported) > 0 {
		l.onSupportGained(ev.Supported)
	}
	if len(ev.SupportLost) > 0 {
		l.onSupportLost(ev.SupportLost)
	}
	l.onUnreachable(ev.Unreachable)
	for i := range ev.Applied {
		l.onApplied(&ev.Applied[i])
	}
	for i := range ev.Admin {
		if ev.Admin[i].Transfer == 0 {
			l.admin(&ev.Admin[i])
		}
	}
	for i := range ev.Messages {
		l.receive(&ev.Messages[i])
	}
	for i := range ev.Barriers {
		l.onBarrier(&ev.Barriers[i])
	}
	for i := range ev.Proposals {
		l.propose(&ev.Proposals[i])
	}
	l.flushProposals()
	for i := range ev.Admin {
		if ev.Admin[i].Transfer != 0 { // after the proposals, because Raft drops proposals during a transfer
			l.admin(&ev.Admin[i])
		}
	}
	for i := range ev.Reads {
		l.read(&ev.Reads[i])
	}
	l.wakeHibernated()
	l.fireTimers()
	l.flushProposals() // deferred proposals of expired write barriers
	l.admitCandidates()
	l.collectReadies()
	l.sendReleases()
	if len(l.effects.Appends) > 0 {
		l.lastSeq++
		l.batch.seq, l.effects.Seq = l.lastSeq, l.lastSeq
		l.inflight = append(l.inflight, l.batch)
		l.batch = batch{}
	}
	assert.Debug(len(l.batch.responses) == 0, "responses wait for a batch that is never written")
	l.effects.Wake, l.effects.Leaders, l.effects.AwakeLeaders = min(l.timers.next(),
		l.nextLapseCheck), l.leaders, l.awake
	if len(l.releases) > 0 {
		l.effects.Wake = min(l.effects.Wake, l.nextReleaseAt)
	}
	if len(l.leaderless)+len(l.leaseRechecks) > 0 || len(l.campaignQueue) > 0 && l.candidates < candidatesPerLoop {
		l.effects.Wake = l.now
	}
	if assert.Expensive {
		l.checkInvariants()
	}
	return &l.effects, nil
}

// collectReadies processes the Ready of every marked group. This may mark more groups.
func (l *Loop) collectReadies() {
	for i := 0; i < len(l.ready); i++ {
		g := l.ready[i]
		g.ready = false
		if g.destroyed {
			continue
		}
		l.startRounds(g)
		l.collectReady(g)
		l.rejectUnappended(g)
		l.dropStaged(g)
		l.maybeTruncate(g)
		l.grantBarriers(g)
		if g.lease.needFortify {
			l.fortifyFollowers(g)
		}
		l.publishLeaseView(g)
	}
	l.ready = base.Emptied(l.ready)
}

// markReady schedules the group's Ready for the end of the step. A quiescent leader resumes ticking.
func (l *Loop) markReady(g *group) {
	g.lastUsed = l.now
	if g.quiescent() {
		g.nextTick, g.lastActivity = l.nextTickTime(), l.now
		l.updateDeadline(g)
	}
	if !g.ready {
		g.ready = true
		l.ready = append(l.ready, g)
	}
}

// unsyncedBatch returns the last batch with appends of the group that is not durable yet, or nil.
func (l *Loop) unsyncedBatch(g *group) *batch {
	if g.lastBatch > l.lastSeq {
		return &l.batch
	}
	if len(l.inflight) == 0 || g.lastBatch < l.inflight[0].seq {
		return nil
	}
	assert.Debug(l.inflight[g.lastBatch-l.inflight[0].seq].seq == g.lastBatch,
		"the pending batches are not consecutive")
	return &l.inflight[g.lastBatch-l.inflight[0].seq]
}

// onDurable delivers the responses that waited for the given batches.
func (l *Loop) onDurable(ds []Durable) {
	for _, d := range ds {
		n := 0
		for ; n < len(l.inflight) && l.inflight[n].seq <= d.Seq; n++ {
			for _, a := range l.inflight[n].responses {
				a.group.idNotDurable = false // its first batch contained the ReplicaID
				l.deliverResponses(a.group, a.msgs)
			}
		}
		l.inflight = slices.Delete(l.inflight, 0, n)
	}
}

// onApplied handles the driver's report that entries were applied or a snapshot was installed.
func (l *Loop) onApplied(a *Applied) {
	g := l.groups[a.Range]
	if g == nil || a.Index < g.applied {
		return // destroyed or replaced in the meantime
	}
	assert.That(a.Index <= g.emitted || a.Index == g.log.truncated.Index,
		"%s: index %d reported as applied, but only %d emitted", g.id, a.Index, g.emitted)
	// Skip changes that a later snapshot already contains, because Raft has the configuration of that snapshot.
	if a.Index >= g.log.truncated.Index {
		l.applyConfChanges(g, a)
	}
	g.applied, g.log.applied = a.Index, a.Index
	if g.leading {
		g.log.recent.shrink(a.Index, recentEntriesBytes)
	} else {
		g.log.recent.shrink(a.Index, 0 /* keepBytes */)
	}
	g.emitted = max(g.emitted, a.Index)
	n := 0
	for ; n < len(g.applying) && g.applying[n].index <= a.Index; n++ {
		for _, m := range g.applying[n].resp {
			_ = g.rawNode.Step(m) // a response to this replica itself
		}
	}
	g.applying = slices.Delete(g.applying, 0, n)
	l.finishReads(g)
	if a.Removed {
		l.destroy(g, tombstoneFor(g.log.desc, l.cfg.Node), "removed from the range")
		return
	}
	l.markReady(g)
}

// applyConfChanges applies conf changes that took effect to Raft, and adopts the resulting descriptor.
func (l *Loop) applyConfChanges(g *group, a *Applied) {
	var cs *raftpb.ConfState
	for _, cc := range a.Changes {
		cs = g.rawNode.ApplyConfChange(cc)
	}
	assert.That(cs == nil || a.Descriptor != nil && sameConf(cs, ConfState(a.Descriptor)),
		"%s: Raft's configuration %v does not match the descriptor", g.id, cs)
	if a.Descriptor == nil {
		return
	}
	l.releaseRemoved(g, a.Descriptor)
	hadLease := l.leaseUntil(g) > l.now
	g.log.desc = a.Descriptor
	g.lease.stale, g.lease.needFortify = g.leading, g.leading
	if hadLease && l.leaseUntil(g) <= l.now {
		// The leader now needs the support of a new voter. It gets as much time for that as a newly elected leader.
		g.lease.everValid, g.lease.startedAt = false, l.now
	}
	clear(g.nodes)
	maps.DeleteFunc(g.lastContact, func(id base.ReplicaID, _ base.Instant) bool { return wasRemoved(a.Descriptor, id) })
	if g.electionAt == base.Never && g.role != raft.StateLeader && !g.fortification.live {
		l.resetElectionTimer(g)
	}
}

// admin executes a request of the local node.
func (l *Loop) admin(a *Admin) {
	switch {
	case a.Initialized:
		l.onSplitApplied(a)
		return
	case a.Subsumed != nil:
		l.subsume(a.Range, a.Subsumed.Descriptor, a.Subsumed.Tombstone)
		return
	case a.Truncate != 0:
		l.truncateEarly(l.groups[a.Range], a.Truncate)
		return
	}
	hibernated := l.hibernated[a.Range] != nil
	g := l.group(a.Range)
	if a.Start && g == nil {
		g = l.load(a.Range)
	}
	if a.Received != nil {
		l.stepSnapshot(a.Received)
		return
	}
	if g == nil {
		return
	}
	switch {
	case a.KeepAwake && !hibernated:
		g.lastUsed = l.now
		return
	case a.Sent != nil:
		l.onSnapshotSent(g, a.Sent)
	case a.Transfer != 0 && a.Transfer == g.replica: // start a new term
		if g.role == raft.StateLeader && !l.leaseIsLent(g.id) && !l.stepDown(g, "asked for a new term") {
			leaveTerm(g.rawNode) // a sole voter cannot step down within its term
		}
	case a.Transfer != 0:
		if g.role == raft.StateLeader && g.canTransferTo(a.Transfer) && !l.leaseIsLent(g.id) {
			l.relinquishLease(g)
			// A loan may have started just before the lease was relinquished. In that case there is no transfer, and
			// maybeStepDown makes the leader step down after a while.
			if !l.leaseIsLent(g.id) {
				g.rawNode.TransferLeader(uint64(a.Transfer))
			}
		}
	case a.Campaign:
		l.campaign(g)
	}
	l.markReady(g)
}

func (e *Effects) reset() {
	e.Seq, e.LeaseRegained = 0, false
	e.Appends, e.Messages, e.Applies = base.Emptied(e.Appends), base.Emptied(e.Messages), base.Emptied(e.Applies)
	e.ReadsReady, e.Failed = base.Emptied(e.ReadsReady), base.Emptied(e.Failed)
	e.SendSnapshot = base.Emptied(e.SendSnapshot)
	e.DropStaged, e.Changes, e.Leases = base.Emptied(e.DropStaged), base.Emptied(e.Changes), base.Emptied(e.Leases)
	e.Commits, e.Hibernated, e.BarriersReady = base.Emptied(e.Commits),
		base.Emptied(e.Hibernated), base.Emptied(e.BarriersReady)
}

// onUnreachable reports unreachable followers to their leaders.
func (l *Loop) onUnreachable(nodes []base.NodeID) {
	if len(nodes) == 0 {
		return
	}
	for _, id := range slices.Sorted(maps.Keys(l.groups)) {
		g := l.groups[id]
		if !g.leading || g.quiescent() {
			continue
		}
		for _, r := range g.log.desc.GetReplicas() {
			if slices.Contains(nodes, base.NodeID(r.NodeId)) {
				g.rawNode.ReportUnreachable(r.ReplicaId)
				l.markReady(g)
			}
		}
	}
}

// Ranges returns the IDs of all ranges with a replica in the loop, sorted.
func (l *Loop) Ranges() []base.RangeID {
	ids := make([]base.RangeID, 0, len(l.groups)+len(l.hibernated))
	ids = slices.AppendSeq(ids, maps.Keys(l.groups))
	ids = slices.AppendSeq(ids, maps.Keys(l.hibernated))
	slices.Sort(ids)
	return ids
}

// Status returns the state of the range's replica, or false if there is none or the LogStore fails. The next Step then
// returns the error.
func (l *Loop) Status(id base.RangeID) (s Status, ok bool) {
	var err error
	defer l.store.recoverFailure(&err)
	if r := l.hibernated[id]; r != nil {
		return l.hibernatedStatus(id, r), true
	}
	g := l.groups[id]
	if g == nil {
		return Status{}, false
	}
	st := g.rawNode.Status()
	s = Status{
		Range: id, Replica: g.replica, Descriptor: g.log.desc, Role: g.roleNow(), Term: st.GetTerm(), Leader: g.lead,
		Commit: st.GetCommit(), Applied: g.applied,
		First: g.log.truncated.Index + 1, Last: g.log.last, Quiescent: g.quiescent(),
	}
	l.fillLeaseStatus(g, &s)
	for rid, p := range st.Progress {
		s.Progress = append(s.Progress, Progress{
			Replica: base.ReplicaID(rid),
			Match:   p.Match,
			State:   stateName(p.State),
			Recent:  l.inTouch(g, base.ReplicaID(rid)),
		})
	}
	slices.SortFunc(s.Progress, func(a, b Progress) int { return int(int64(a.Replica) - int64(b.Replica)) })
	return s, true
}

// stateName returns the name of the progress state in Status.
func stateName(s tracker.StateType) string {
	return [...]string{
		tracker.StateProbe:     "probe",
		tracker.StateReplicate: "replicate",
		tracker.StateSnapshot:  "snapshot",
	}[s]
}
