package shards

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// localCopy is the copy of a shard on this node. Its shard and its range never change. It passes events to its
// features, and gives each step to the feature that carries it out.
type localCopy struct {
	copyState

	// The features. Each uses the copyState, and only those features before it that newLocalCopy gives it.
	registration registration
	claim        claim
	rollback     rollback
	retirement   retirement
	cleanup      cleanup
	rebuilder    rebuilder
	replacement  replacer
	conditions   conditions
	successors   successors
	laggards     laggards
	floor        floorKeeper
	blockage     blockage
	inSync       inSyncSet
	prober       prober
	fencer       fencer
	handOver     handOver
	cutter       cutter
	policy       policySteps
	backups      backups
	succession   succession
	member       member

	// onLeading is called after each successful Lead. It is set if the copy has a group.
	onLeading func(*localCopy, *metapb.RangeDescriptor)
}

// newLocalCopy returns the copy that a claim describes. The copy has no group yet.
func newLocalCopy(h *host, reg *registry, r *metapb.ShardCopy) *localCopy {
	c := &localCopy{}
	c.copyState = copyState{
		shardName: shardName{r.Group, shard.ID(r.Shard)},
		id:        base.RangeID(r.RangeId),
		woken:     make(chan struct{}, 1),
		host:      h,
		driver:    c,
	}
	if r.KeyspaceId != 0 {
		c.part, c.span = r, agentwire.DecodeSpan(r)
	} else {
		c.slot.Store(r.Shard)
	}
	state := &c.copyState
	c.registration = registration{registry: reg, copy: c}
	c.claim = claim{copy: state, registry: reg, registration: &c.registration, recordLock: semaphore.NewWeighted(1)}
	c.rollback = rollback{copy: state, claim: &c.claim}
	c.retirement = retirement{copy: state, claim: &c.claim}
	c.cleanup = cleanup{
		copy:         state,
		registry:     reg,
		registration: &c.registration,
		claim:        &c.claim,
		retirement:   &c.retirement,
	}
	c.rebuilder = rebuilder{copy: state, claim: &c.claim}
	c.replacement = replacer{copy: state, claim: &c.claim}
	c.conditions = conditions{copy: state}
	c.successors = successors{copy: state}
	c.laggards = laggards{copy: state, successors: &c.successors}
	c.floor = floorKeeper{copy: state}
	c.blockage = blockage{copy: state, successors: &c.successors, floor: &c.floor}
	c.inSync = inSyncSet{copy: state}
	c.prober = prober{copy: state, inSync: &c.inSync}
	c.fencer = fencer{
		copy:        state,
		claim:       &c.claim,
		rollback:    &c.rollback,
		cleanup:     &c.cleanup,
		replacement: &c.replacement,
		conditions:  &c.conditions,
		successors:  &c.successors,
		prober:      &c.prober,
	}
	c.handOver = handOver{
		copy:       state,
		registry:   reg,
		successors: &c.successors,
		blockage:   &c.blockage,
		fencer:     &c.fencer,
	}
	c.cutter = cutter{copy: state, inSync: &c.inSync}
	c.policy = policySteps{copy: state, inSync: &c.inSync, handOver: &c.handOver}
	c.backups = backups{copy: state}
	c.succession = succession{copy: state}
	c.member = member{
		copy:       state,
		claim:      &c.claim,
		retirement: &c.retirement,
		conditions: &c.conditions,
		handOver:   &c.handOver,
		policy:     &c.policy,
		backups:    &c.backups,
		changing:   semaphore.NewWeighted(1),
	}
	return c
}

// facts returns the input of the copy's state machine. c.mu is held.
func (c *localCopy) facts(d *metapb.RangeDescriptor, replica base.ReplicaID, r role) leadership.Facts {
	f := leadership.Facts{
		Descriptor: d, Replica: replica, Term: r.term, Leads: r.leads,

		Successor:  cmp.Or(c.blockage.successor, c.handOver.successor()),
		StopForCut: c.cutter.hasOrder(),
		Impairment: impairmentOf(&c.status),
		Policy:     c.host.policyOf(d),
		NeverLeads: c.host.neverLeads(d),
		Now:        c.host.store.Now(),
		UnixMicros: time.Now().UnixMicro(),
	}
	if c.core.ElectedUnfit() {
		all := slices.Concat(c.conditions.current, c.group.vitals.decisive())
		f.Obstacle = obstacleOf(agentwire.DecodeConditions(all))
	}
	if r.leads {
		f.FailoverAfter = c.host.store.FailoverAfter(base.KeyspaceID(d.KeyspaceId))
	}
	if desc.HasInSyncSet(d) {
		c.inSync.addFacts(&f)
		f.Probing = c.prober.isRunning()
	}
	for _, other := range d.Replicas {
		if r.leads && !c.host.store.SupportedBy(base.NodeID(other.NodeId)) {
			f.Down = append(f.Down, base.ReplicaID(other.ReplicaId))
		}
	}
	return f
}

// onReplicaChanged cancels a step that has become pointless.
func (c *localCopy) onReplicaChanged(ch *raftgroup.StateChange) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.removed = c.removed || ch.Destroyed && !c.retired
	c.hasLearner = slices.ContainsFunc(ch.Descriptor.GetReplicas(), isLearner)
	c.withRoles = descriptorWithRoles(ch.Descriptor)
	if ch.Destroyed || ch.Role != raftgroup.Leader {
		c.handOver.onLeadershipLost()
		c.inSync.onLeadershipLost()
		c.successors.onLeadershipLost()
		c.laggards.onLeadershipLost()
		c.floor.onLeadershipLost()
		c.blockage.onLeadershipLost()
		c.setServing(nil)
	}
	if ch.Destroyed {
		c.conditions.update()
	}
	c.succession.onReplicaChanged(ch)
	if c.action == leadership.Fence && roleOf(ch) == (role{term: c.role.term, leads: true}) {
		c.role.leads = true // a candidate has won, and still needs the answer
	}
	c.inSync.interruptIfOutdated(ch.Descriptor)
	c.replacement.interruptIfStopped(ch.Descriptor)
	if c.cancel != nil && (ch.Destroyed || c.role != roleOf(ch)) {
		c.cancel()
	}
}

// onStatus acts on the differences between the status of a copy and its previous status. requestedAt is when the
// storage was asked; an answer that was overtaken by a later one is ignored.
func (c *localCopy) onStatus(st shard.Status, requestedAt time.Time) {
	assert.Debug(st.ID == c.shard, "a copy gets the status of another shard")
	st.Bytes = max(st.Bytes, 0)
	c.mu.Lock()
	if c.retired || requestedAt.Before(c.statusAt) {
		c.mu.Unlock()
		return
	}
	old, first, leads := c.status, c.statusAt.IsZero(), c.role.leads
	failure := st.Conditions.Reason(shard.Down)
	failed := c.started && failure != ""
	// A text that disappears and returns is no new event.
	st.Divergence.SetAside = cmp.Or(st.Divergence.SetAside, old.Divergence.SetAside)
	st.Conditions = c.prober.addCondition(st.Conditions)
	c.status, c.statusAt, c.hasStatus = st, requestedAt, true
	c.started = c.started && !failed
	mustLeave := c.inSync.onStatus()
	mustProbe := c.prober.onStatus()
	c.host.bytes.Add(st.Bytes - old.Bytes)
	assert.Debug(c.host.bytes.Load() >= st.Bytes, "the total size of all copies is below that of one copy")
	c.floor.onStatus()
	c.backups.update()
	c.conditions.update()
	c.mu.Unlock()
	if failed {
		c.onFailed(failure)
	}
	if mustProbe {
		c.host.spawn(c.prober.run)
	}
	if what := st.Divergence.SetAside; what != "" && what != old.Divergence.SetAside {
		c.host.recordEvent(c.shardName, &clusterpb.Event{
			Kind:    clusterpb.Kind_KIND_POSSIBLE_LOSS,
			Message: "set aside: " + what,
		})
	}
	if loss := st.Divergence.Loss; loss != "" && loss != old.Divergence.Loss {
		c.host.recordEvent(c.shardName, &clusterpb.Event{Kind: clusterpb.Kind_KIND_POSSIBLE_LOSS, Message: loss})
	}
	if impairmentOf(&st) != impairmentOf(&old) || mustLeave {
		c.wake()
	}
	if !leads {
		return
	}
	c.blockage.update()
	c.inSync.review()
	if l, ok := c.host.store.Lease(c.id); ok && !first && st.Usage.Requests > old.Usage.Requests {
		l.CountRequests(c.id, st.Usage.Requests-old.Usage.Requests)
	}
	c.host.observer.OnShardSized(c.id, st.Bytes, st.Usage)
	if !slices.Equal(caughtUp(&old), caughtUp(&st)) || obstacleOf(st.Conditions) != obstacleOf(old.Conditions) {
		c.host.observer.OnShardChanged(c.id)
	}
}

// onAddressChanged makes the copy pass the new endpoint of another copy to its storage.
func (c *localCopy) onAddressChanged() {
	c.mu.Lock()
	c.core.OnAddressChanged()
	c.mu.Unlock()
	c.wake()
}

// onFailed handles a copy that could not lead, or has stopped in the background. A leader gives up its epoch, and a
// follower starts again.
func (c *localCopy) onFailed(reason string) { c.giveUp(reason, c.restAfterFailure()) }

// restAfterFailure returns how long a leader that is about to fail stays out of elections, because of the brake.
func (c *localCopy) restAfterFailure() time.Duration {
	c.mu.Lock()
	leads, failures := c.role.leads, c.failures.recent()+1
	c.mu.Unlock()
	if !leads {
		return 0
	}
	f := leadership.Facts{Descriptor: c.descriptor(), UnixMicros: time.Now().UnixMicro()}
	return leadership.RestAfterFailure(f, failures, c.serving.Load() != nil)
}

// giveUp records a failure, and ends what the copy does. The copy neither follows nor answers Fence for at least the
// given time.
func (c *localCopy) giveUp(reason string, rest time.Duration) {
	c.mu.Lock()
	repeated := reasonOf(c.failures.cause) == reason && time.Since(c.failures.last) <= failureTTL
	c.failures.add(errors.New(reason))
	c.failures.retryAt = time.Now().Add(max(rest, base.RetryBackoff.After(c.failures.count+1)))
	c.mu.Unlock()
	if !repeated {
		c.host.recordEvent(c.shardName, &clusterpb.Event{
			Kind:    clusterpb.Kind_KIND_REFUSED,
			Detail:  clusterpb.Detail_DETAIL_COPY_STOPPED,
			Message: reason,
		})
	}
	c.onStorageEnded()
	c.wake()
}

// onStorageEnded forgets what the storage was told, because the copy or its process has stopped.
func (c *localCopy) onStorageEnded() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.obsolete = true
	c.started = false
	c.paused = nil
	c.status.Followers, c.status.Archive = nil, nil
	c.status.Conditions = without(c.status.Conditions, shard.Degraded)
	c.claim.endCreation()
	c.inSync.onStorageEnded()
	c.blockage.end()
	c.core.OnRestarted()
	c.member.forget()
	c.setServing(nil)
	if c.cancel != nil {
		c.cancel()
	}
}

// onServingEnded ends the work that only a serving copy may do. c.mu may be held.
func (c *localCopy) onServingEnded() { c.backups.stop() }
