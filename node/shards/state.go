package shards

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// copyState is the part of a localCopy that all its features share: its identity, its state machine, the latest status
// from its storage, and the current step. It knows none of the features.
type copyState struct {
	shardName
	id      base.RangeID
	part    *metapb.ShardCopy            // keyspace, span and first known generation; nil in a modulo group
	span    shard.Span                   // that of part
	slot    atomic.Uint32                // shard.ServerInfo.Slot; valid while the copy is claimed
	group   *localGroup                  // nil: this node has no storage for the group
	serving atomic.Pointer[servingRight] // nil unless the copy leads
	woken   chan struct{}                // capacity 1: something has changed since the current step started
	host    *host
	driver  driver

	rolledBack atomic.Bool   // as in the claim, but readable without its lock; see rollback.go
	handedOver atomic.Uint64 // the epoch whose right to serve has ended for a hand-over, or 0

	// mu guards the fields below, and most fields of the features.
	mu         sync.Mutex
	core       leadership.Copy
	running    bool         // a goroutine is executing driver.run
	removed    bool         // the replica was removed: delete its data
	retired    bool         // its data is deleted, and a new replica gets a new localCopy
	waitReason string       // why the latest step could not complete, or ""
	status     shard.Status // the latest status that the storage has reported
	hasStatus  bool         // status describes the present data
	statusAt   time.Time    // when that status was requested
	started    bool         // Follow or Lead has succeeded, and the storage has reported no failure since
	paused     *bool        // the value last passed to SetPaused; nil before the first call
	failures   failures

	// These two fields are cached, because the descriptor of a hibernated replica is only on disk.
	hasLearner bool
	withRoles  *metapb.RangeDescriptor // see descriptorWithRoles

	// The remaining fields describe the current step.
	generation uint64 // of the descriptor from which the step was chosen
	action     leadership.Action
	role       role
	cancel     context.CancelFunc
	obsolete   bool // the storage has restarted since the step started
}

// driver has the calls that lead from a part of a copy to the whole, because they involve other features.
// localCopy implements and documents them.
type driver interface {
	run()
	facts(*metapb.RangeDescriptor, base.ReplicaID, role) leadership.Facts
	onFailed(reason string)
	giveUp(reason string, rest time.Duration)
	onServingEnded()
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

func (c *copyState) isPartitioned() bool { return c.part != nil }

// isShardOf reports whether a descriptor of the copy's range names the copy's shard.
func (c *copyState) isShardOf(d *metapb.RangeDescriptor) bool {
	return shard.ID(desc.ShardNumber(d)) == c.shard
}

// loadView returns the state of a copy's replica, or nil if the replica is gone or stands for another shard. It fails
// if the replica is hibernated, and the engine cannot read it.
func (c *copyState) loadView() (*apply.View, error) {
	view, err := c.host.store.LoadView(c.id)
	if view == nil || !c.isShardOf(view.Descriptor) {
		return nil, err
	}
	return view, nil
}

// view is like loadView, but also returns nil if the engine fails.
func (c *copyState) view() *apply.View {
	view, _ := c.loadView()
	return view
}

// descriptor returns the descriptor of a copy's range, or nil if the replica is gone. For a hibernated replica it
// reads the disk, so a summary of many shards must not call it.
func (c *copyState) descriptor() *metapb.RangeDescriptor {
	if view := c.view(); view != nil {
		return view.Descriptor
	}
	return nil
}

func (c *copyState) kind() metapb.ReplicaKind {
	c.mu.Lock()
	defer c.mu.Unlock()
	return desc.ReplicaOn(c.withRoles, c.host.node).GetKind()
}

// wake makes a copy take its next steps, if it has any.
func (c *copyState) wake() {
	c.host.mu.Lock()
	defer c.host.mu.Unlock()
	if !c.host.running {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.running {
		signal(c.woken)
		return
	}
	c.running = true
	c.host.wg.Go(c.driver.run)
}

// awaitWake waits until something has changed since the current step started, or until ctx ends.
func (c *copyState) awaitWake(ctx context.Context) {
	select {
	case <-c.woken:
	case <-ctx.Done():
	}
}

// readDescriptor reads the descriptor of the copy's shard linearizably, also if the node has no replica any more. In a
// partitioned group, it may be that of a successor. readDescriptor returns nil if the group was dropped.
func (c *copyState) readDescriptor(ctx context.Context) (*metapb.RangeDescriptor, error) {
	keyspace, err := sysrecords.KeyspaceOfShard(ctx, c.host.router, c.groupName, c.id)
	if err != nil || keyspace == 0 {
		return nil, err
	}
	key := desc.ShardKey(uint32(c.shard))
	if c.isPartitioned() {
		key = c.part.Start
	}
	d, err := c.host.shardAt(ctx, uint64(keyspace), key)
	if err != nil {
		return nil, err
	}
	isSameGroup := base.RangeID(d.RangeId) == c.id || c.isPartitioned() && d.KeyspaceId == c.part.KeyspaceId
	if !isSameGroup { // the group was created again
		return nil, nil
	}
	return d, nil
}

// updateUnlessRestarted records the result of the current step under c.mu, unless the storage has restarted since the
// step started.
func (c *copyState) updateUnlessRestarted(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.obsolete {
		f()
	}
}

// awaitsVoters reports whether the current step waits for the acknowledgements of the voters. c.mu is held.
func (c *copyState) awaitsVoters() bool {
	return c.action == leadership.Lead || c.action == leadership.Confirm
}

// backoffError returns the last failure while it is too early to use the copy again.
func (c *copyState) backoffError() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Now().Before(c.failures.retryAt) {
		return errors.New(reasonOf(c.failures.cause))
	}
	return nil
}

// proposeInTerm commits a command, provided that the local replica still leads the range in the given term.
func (c *copyState) proposeInTerm(ctx context.Context, term uint64, cmd *kvpb.Command) error {
	assert.Debug(term != 0, "a proposal of a shard is bound to no term")
	data, err := proto.Marshal(cmd)
	if err != nil {
		return err
	}
	_, err = c.host.store.Propose(ctx, raftgroup.Proposal{Range: c.id, Data: data, Term: term})
	return err
}

// leads implements shard.Copy.Leads.
func (c *copyState) leads(epoch uint64) bool {
	l := c.lease(epoch)
	if l != nil {
		l.CountRequests(c.id, 1)
	}
	return l != nil
}

// lease returns the lease under which a copy may serve at an epoch now, or nil.
func (c *copyState) lease(epoch uint64) *store.Lease {
	v := c.serving.Load()
	if v == nil || v.epoch != epoch {
		return nil
	}
	l := v.lease.Load()
	if l == nil || !l.Valid() {
		current, ok := c.host.store.Lease(c.id)
		if !ok || current.Term() != v.term {
			return nil
		}
		l = &current
		v.lease.Store(l)
	}
	return l
}

// setServing sets the right of a copy to serve clients, or revokes the right if v is nil. If the storage is an agent,
// it also grants or revokes the agent's loan of the range's lease.
func (c *copyState) setServing(v *servingRight) {
	assert.Debug(v == nil || v.epoch != 0 && v.term != 0, "a copy gets the right to serve without an epoch or a term")
	assert.Debug(v == nil || c.serving.Load() == nil,
		"a copy gets the right to serve before the previous one has ended")
	if c.serving.Swap(v) == v {
		return
	}
	if v == nil {
		c.driver.onServingEnded()
	} else {
		c.handedOver.Store(0)
	}
	c.host.observer.OnShardChanged(c.id) // the verdict depends on it
	if c.group.raft() != nil {           // the database fences its own leaders
		return
	}
	if a := c.group.agent; a != nil && v == nil {
		a.Lender().Revoke(c.id)
	} else if a != nil {
		a.Lender().Grant(c.id, leadership.Right{Shard: c.slot.Load(), Epoch: v.epoch, Term: v.term})
	}
}

// stopServingForYield revokes the right to serve, and lets the storage know that Yield follows.
func (c *copyState) stopServingForYield(epoch uint64) {
	c.handedOver.Store(epoch)
	if a := c.group.agent; a != nil {
		a.Lender().RevokeForHandOver(c.id)
	}
	c.setServing(nil)
}

// flushLoans must precede the Drop or Cut that frees a copy's slot. Otherwise the next copy in that slot could find a
// right there that the node has revoked, but not yet recalled.
func (c *copyState) flushLoans(ctx context.Context) {
	if a := c.group.agent; a != nil && c.isPartitioned() && a.Attached() {
		a.AwaitLend(ctx)
	}
}

// descriptorWithRoles returns d if countRoles needs it, and nil for an ordinary shard, which so costs no memory.
func descriptorWithRoles(d *metapb.RangeDescriptor) *metapb.RangeDescriptor {
	if desc.HasInSyncSet(d) || d.GetShard().GetUpstream() != "" || len(desc.NodesOfKind(d, desc.Observer)) > 0 {
		return d
	}
	return nil
}

// isLearner reports whether a replica is a new copy that is meant to vote.
func isLearner(r *metapb.Replica) bool {
	return r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER && r.Kind == desc.Copy
}
