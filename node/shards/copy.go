package shards

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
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

// onStatus acts on the differences between the status of a copy and its previous status. requestedAt is when the
// storage was asked; an answer that was overtaken by a later one is ignored.
func (s *Shards) onStatus(c *localCopy, st shard.Status, requestedAt time.Time) {
	st.Bytes = max(st.Bytes, 0)
	c.mu.Lock()
	if c.retired || requestedAt.Before(c.statusAt) {
		c.mu.Unlock()
		return
	}
	old, first, leads := c.status, c.statusAt.IsZero(), c.role.leads
	failed := c.started && st.Failure != ""
	st.SetAside = cmp.Or(st.SetAside, old.SetAside) // a text that disappears and returns is no new event
	c.status, c.statusAt, c.started = st, requestedAt, c.started && !failed
	rebuilding := c.started && !st.Held.Whole
	mustLeave := rebuilding && !c.rebuilding && c.mayLeave
	c.rebuilding = rebuilding
	s.bytes.Add(st.Bytes - old.Bytes)
	s.updateBackups(c)
	c.mu.Unlock()
	if failed {
		s.onFailed(c, st.Failure)
	}
	if st.SetAside != "" && st.SetAside != old.SetAside {
		s.recordEvent(c.shardName, &clusterpb.Event{
			Kind:    clusterpb.Kind_KIND_POSSIBLE_LOSS,
			Message: "set aside: " + st.SetAside,
		})
	}
	if st.Obstacle != old.Obstacle {
		s.onObstacle(c)
	}
	if st.Leader != old.Leader || st.Term != old.Term || mustLeave {
		s.wake(c)
	}
	if !leads {
		return
	}
	s.review(c)
	if l, ok := s.store.Lease(c.id); ok && !first && st.Requests > old.Requests {
		l.CountRequests(c.id, st.Requests-old.Requests)
	}
	s.observer.OnShardSized(c.id, st.Bytes, st.CopyTime)
	if !slices.Equal(caughtUp(&old), caughtUp(&st)) {
		s.observer.OnShardChanged(c.id)
	}
}

// onFailed handles a copy that could not lead, or has stopped in the background. A leader gives up its epoch, and a
// follower starts again.
func (s *Shards) onFailed(c *localCopy, reason string) {
	c.mu.Lock()
	repeated := reasonOf(c.failures.cause) == reason && time.Since(c.failures.last) <= failureTTL
	c.failures.add(errors.New(reason))
	c.failures.retryAt = time.Now().Add(base.RetryBackoff.After(c.failures.count + 1))
	c.mu.Unlock()
	if !repeated {
		s.recordEvent(c.shardName, &clusterpb.Event{Kind: clusterpb.Kind_KIND_REFUSED, Message: reason})
	}
	c.onStorageEnded()
	s.wake(c)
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
