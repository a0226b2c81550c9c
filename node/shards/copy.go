package shards

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// localCopy is the copy of a shard on this node. Its shard and its range never change.
type localCopy struct {
	shardName
	id      base.RangeID
	part    *metapb.ShardCopy            // keyspace, span and first known generation; nil in a modulo group
	span    shard.Span                   // that of part
	slot    atomic.Uint32                // shard.Copy.Slot; valid while the copy is claimed
	group   *Group                       // nil: this node has no storage for the group
	serving atomic.Pointer[servingRight] // nil unless the copy leads
	backups atomic.Pointer[backupRunner] // nil unless the copy leads, and has a repository or a schedule
	woken   chan struct{}                // capacity 1: something has changed since the current step started

	// recordLock guards record, and serializes Fence and Drop. It is a semaphore so that a wait for it can be
	// cancelled.
	recordLock *semaphore.Weighted
	record     *metapb.ShardCopy // the stored claim (see claim.go); nil if the storage has no data of this range

	postponed postponed // used only by the copy's steps

	stopOrder atomic.Pointer[stopOrder] // set until the copy starts to stop for a split or merge

	mu         sync.Mutex
	core       leadership.Copy
	running    bool                    // a goroutine is executing Shards.run for this copy
	removed    bool                    // the replica was removed: delete its data
	retired    bool                    // its data is deleted, and a new replica gets a new localCopy
	outdated   *outdated               // nil while the copy takes ordinary steps
	waitReason string                  // why the latest step could not complete, or ""
	status     shard.Status            // the latest status that the storage has reported
	statusAt   time.Time               // when that status was requested
	policy     *metapb.PlacementPolicy // the group's policy, as of the latest step
	replacing  bool                    // a restore or an upgrade is under way, as of the latest step
	started    bool                    // Follow or Lead has succeeded, and the storage has reported no failure since
	// creating is set from the first call of Follow until a call succeeds or the storage restarts. During that time a
	// missing copy is new, not lost.
	creating      bool
	paused        *bool // the value last passed to SetPaused; nil before the first call
	failures      failures
	handOver      handOver
	preparation   *preparation                // the latest call of PrepareCut
	peerObstacles map[base.ReplicaID]obstacle // why other copies could not take over (obstacles.go)
	failover      raftgroup.Failover          // the failover that ended the latest epoch, if this replica took part

	// These two fields are for checkObserversReached.
	heardTerm  uint64 // the latest term from whose leader, on another node, this process has heard
	handedOver bool   // such a leader has ended its epoch in a planned hand-over

	// These two fields are cached, because the descriptor of a hibernated replica is only on disk.
	hasLearner bool
	withRoles  *metapb.RangeDescriptor // see descriptorWithRoles

	// These fields are for a shard with an in-sync set (insync.go).
	ledSet      *metapb.RangeDescriptor // the descriptor, if this replica has opened the present epoch
	reviewTimer *time.Timer
	cancelStop  context.CancelCauseFunc // ends the latest wait for Yield in a split or merge; may be nil
	mayLeave    bool                    // the copy is a follower in the set, and min_copies does not need it
	stopping    bool                    // the node or the database is shutting down
	rebuilding  bool                    // the copy runs, but is not whole

	// The remaining fields describe the current step.
	action   leadership.Action
	role     role
	cancel   context.CancelFunc
	obsolete bool // the storage has restarted since the step started
}

// role is the state of the replica that a step depends on.
type role struct {
	term  uint64
	leads bool
}

func roleOf(st *raftgroup.StateChange) role { return role{st.Term, st.Role == raftgroup.Leader} }

// servingRight is the right of a copy to serve clients at an epoch, for as long as its replica holds the lease of a
// term.
type servingRight struct {
	epoch uint64
	term  uint64
	lease atomic.Pointer[store.Lease]
}

func (c *localCopy) isPartitioned() bool { return c.part != nil }

// isShardOf reports whether a descriptor of the copy's range names the copy's shard.
func (c *localCopy) isShardOf(d *metapb.RangeDescriptor) bool {
	return shard.ID(desc.ShardNumber(d)) == c.shard
}

// viewOf returns the state of a copy's replica, or nil if the replica is gone or stands for another shard.
func (s *Shards) viewOf(c *localCopy) *apply.View {
	if view := s.store.View(c.id); view != nil && c.isShardOf(view.Descriptor) {
		return view
	}
	return nil
}

// leads implements shard.Copy.Leads.
func (s *Shards) leads(c *localCopy, epoch uint64) bool {
	l := s.lease(c, epoch)
	if l != nil {
		l.CountRequests(c.id, 1)
	}
	return l != nil
}

// lease returns the lease under which a copy may serve at an epoch now, or nil.
func (s *Shards) lease(c *localCopy, epoch uint64) *store.Lease {
	v := c.serving.Load()
	if v == nil || v.epoch != epoch {
		return nil
	}
	l := v.lease.Load()
	if l == nil || !l.Valid() {
		current, ok := s.store.Lease(c.id)
		if !ok || current.Term() != v.term {
			return nil
		}
		l = &current
		v.lease.Store(l)
	}
	return l
}

// run takes the steps of a copy until none is left. It retries a failed step with backoff, or when the copy is woken.
func (s *Shards) run(c *localCopy) {
	pause, logged := time.Duration(0), false
	for s.ctx.Err() == nil {
		select {
		case <-c.woken:
		default:
		}
		done, err := s.step(c)
		c.mu.Lock()
		c.waitReason = ""
		if err != nil {
			c.waitReason = reasonOf(err)
		}
		done = done && err == nil && len(c.woken) == 0
		c.running = !done
		c.mu.Unlock()
		if done {
			return
		}
		if err == nil {
			pause = 0
			continue
		}
		pause = base.RetryBackoff.Next(pause)
		if pause == base.RetryMax && !logged {
			logged = true
			s.cfg.Logger.Info("shard is waiting", "shard", c.shardName, "reason", err)
		}
		select {
		case <-time.After(pause):
		case <-c.woken:
		case <-s.ctx.Done():
		}
	}
}

// step takes the next step of a copy. It returns true if no step was left to take.
func (s *Shards) step(c *localCopy) (done bool, err error) {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	if s.isOutdated(c) {
		return false, s.cutOrDrop(ctx, c)
	}
	view := s.viewOf(c)
	isWitness := view != nil && desc.ReplicaOn(view.Descriptor, s.cfg.Node).GetKind() == desc.Witness
	if isWitness && s.owner(c.shardName) == c { // the node restarted before it could delete an earlier replica's data
		return false, s.drop(ctx, c, replicaRemoved)
	}
	c.mu.Lock()
	// Read the state under the lock, so that onReplicaChanged cancels the step if the role changes from now on.
	st, ok := s.store.State(c.id)
	if removed := c.removed; removed || c.retired || !ok || view == nil {
		c.mu.Unlock()
		if removed && !c.isPartitioned() { // a partitioned copy has been woken, and is outdated in its next step
			return false, s.drop(ctx, c, replicaRemoved)
		}
		return true, nil
	}
	c.role, c.cancel, c.obsolete = roleOf(&st), cancel, false
	leads, campaigns := leadership.Standing(&st, view.Descriptor, view.AppliedIndex, view.AppliedTerm)
	f := s.facts(c, view.Descriptor, st.Replica, role{st.Term, leads})
	f.Campaigns = campaigns
	next := c.core.Next(f)
	c.action = next.Action
	c.cacheSet(f)
	c.interruptIfOutdated(st.Descriptor)
	c.interruptIfStopped(st.Descriptor)
	s.scheduleReview(c)
	if !c.core.Serves(f) {
		c.setServing(nil)
	}
	c.policy, c.replacing = f.Policy, isReplacing(f.Descriptor)
	s.updateBackups(c)
	c.mu.Unlock()
	// Transfer and Fence lead away from a storage that has failed, so they must not depend on its answer.
	if !isWitness && len(s.overlapping(c)) == 0 && next.Action != leadership.Transfer {
		err := c.setPaused(ctx, view.Descriptor.Shard.Paused)
		findsSuccessor := next.Action == leadership.Fence && !view.Descriptor.Shard.Paused
		// A detached agent needs no retry, because it wakes its copies when it attaches.
		if err != nil && !errors.Is(err, errDetached) && !findsSuccessor {
			return false, err
		}
	}
	switch next.Action {
	case leadership.Fence:
		return false, s.fence(ctx, c, f, next)
	case leadership.Propose:
		return false, s.propose(ctx, c, f, next)
	case leadership.Change:
		return false, s.changeCopies(ctx, c, f, next)
	case leadership.Convert:
		return false, s.startConversion(ctx, c, f, next)
	case leadership.Resign:
		return false, s.resign(ctx, c, next)
	case leadership.Leave:
		return false, s.requestLeave(ctx, c, f, next)
	case leadership.Follow:
		return false, s.follow(ctx, c, f)
	case leadership.Lead:
		return false, s.lead(ctx, c, f)
	case leadership.Confirm:
		if desc.ConvertingAcks(f.Descriptor) {
			return false, s.confirmConversion(ctx, c, f, next)
		}
		return false, s.confirm(ctx, c, f, next)
	case leadership.Yield:
		return false, s.yield(ctx, c, f, next)
	case leadership.Stop:
		s.stopForCut(ctx, c, f)
		return false, nil
	case leadership.Settle:
		return false, s.settle(ctx, c, f, next)
	case leadership.Promote:
		return false, s.promote(ctx, c, f, next)
	case leadership.Transfer:
		s.transfer(ctx, c, next)
		return false, nil
	}
	err = s.discardWhileIdle(ctx, c, view.Descriptor)
	if next.Reason != "" {
		return false, errors.New(next.Reason)
	}
	return true, err
}

// facts returns the input of the copy's state machine. c.mu is held.
func (s *Shards) facts(c *localCopy, d *metapb.RangeDescriptor, replica base.ReplicaID, r role) leadership.Facts {
	f := leadership.Facts{
		Descriptor: d, Replica: replica, Term: r.term, Leads: r.leads, Successor: c.handOver.successor(),
		Elected: leadership.Elected{Replica: base.ReplicaID(c.status.Leader), Term: uint64(c.status.Term)},

		StopForCut: c.stopOrder.Load() != nil,
		Policy:     s.policyOf(d),
		NeverLeads: s.neverLeads(d),
		Now:        s.store.Now(),
	}
	if desc.HasInSyncSet(d) {
		s.addSetFacts(c, &f)
	}
	for _, other := range d.Replicas {
		if r.leads && !s.store.SupportedBy(base.NodeID(other.NodeId)) {
			f.Down = append(f.Down, base.ReplicaID(other.ReplicaId))
		}
	}
	return f
}

// updateUnlessRestarted records the result of the current step under c.mu, unless the storage has restarted since the
// step started.
func (c *localCopy) updateUnlessRestarted(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.obsolete {
		f()
	}
}

// onReplicaChanged cancels a step that has become pointless.
func (c *localCopy) onReplicaChanged(ch *raftgroup.StateChange) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.removed = c.removed || ch.Destroyed && !c.retired
	c.hasLearner = slices.ContainsFunc(ch.Descriptor.GetReplicas(), isLearner)
	c.withRoles = descriptorWithRoles(ch.Descriptor)
	if ch.Destroyed || ch.Role != raftgroup.Leader {
		c.handOver.target, c.ledSet = 0, nil
		c.setServing(nil)
	}
	if ch.Leader != 0 && ch.Leader != ch.Replica {
		c.heardTerm = ch.Term
	}
	if l := ch.Descriptor.GetShardLeader(); l.GetClosed() && l.Epoch == leadership.Epoch(ch.Descriptor, c.heardTerm) {
		c.handedOver = true
	}
	if ch.Failover.Node != 0 {
		c.failover = ch.Failover
	} else if !c.role.leads && ch.Descriptor.GetShardLeader().GetEpoch() == leadership.Epoch(ch.Descriptor, ch.Term) {
		c.failover = raftgroup.Failover{} // another copy has opened the next epoch
	}
	if c.action == leadership.Fence && roleOf(ch) == (role{term: c.role.term, leads: true}) {
		c.role.leads = true // a candidate has won, and still needs the answer
	}
	c.interruptIfOutdated(ch.Descriptor)
	c.interruptIfStopped(ch.Descriptor)
	if c.cancel != nil && (ch.Destroyed || c.role != roleOf(ch)) {
		c.cancel()
	}
}

// onStorageEnded forgets what the storage was told, because the copy or its process has stopped.
func (c *localCopy) onStorageEnded() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.obsolete, c.started, c.creating, c.status.Leader, c.paused = true, false, false, 0, nil
	c.stopping, c.rebuilding, c.status.Followers, c.status.Archive = false, false, nil, nil
	c.core.OnRestarted()
	c.setServing(nil)
	if c.cancel != nil {
		c.cancel()
	}
}
