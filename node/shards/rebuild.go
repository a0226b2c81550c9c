package shards

import (
	"context"
	"errors"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/nodepb"
)

// rebuilder sets a follower's copy aside for an operator or a scheduler. The next Follow finds the copy missing, and
// treats it like any lost copy. Setting aside is a step of the copy, because a Follow that had just seen the data would
// create an empty copy without marking it as lost.
type rebuilder struct {
	copy  *copyState
	claim *claim

	latest *rebuildOrder // guarded by copy.mu
}

// rebuildOrder is the request of an operator or a scheduler.
type rebuildOrder struct {
	id, epoch uint64
	reason    string
	started   bool // guarded by copy.mu
	done      chan struct{}
	err       error
}

// request orders a rebuild unless it has that order already, and waits for a while until the copy is set aside.
func (rb *rebuilder) request(ctx context.Context, req *nodepb.RebuildRequest) (done bool, _ error) {
	c := rb.copy
	if _, err := c.group.keeper(); err != nil || req.DryRun {
		return true, err
	}
	c.mu.Lock()
	o := rb.latest
	if o == nil || o.id != req.Id && o.isDone() {
		o = &rebuildOrder{id: req.Id, epoch: req.Epoch, reason: req.Reason, done: make(chan struct{})}
		rb.latest = o
	}
	c.mu.Unlock()
	if o.id != req.Id {
		return false, errors.New("another request is setting the copy aside")
	}
	c.wake()
	select {
	case <-o.done:
		return true, o.err
	case <-time.After(rebuildLongPoll):
		return false, nil
	case <-ctx.Done():
		return false, ctx.Err()
	}
}

// carryOut takes the step of a new order, if there is one. It reports whether the copy may have stopped.
func (rb *rebuilder) carryOut(ctx context.Context) (stopped bool) {
	c := rb.copy
	c.mu.Lock()
	o := rb.latest
	isNew := o != nil && !o.started
	if isNew {
		o.started = true
	}
	c.mu.Unlock()
	if !isNew {
		return false
	}
	defer close(o.done)
	ctx, cancel := c.group.withStallTimeout(ctx, longCallTimeout, c.shard)
	defer cancel()
	o.err = rb.claim.withLock(ctx, func() error {
		if view := c.view(); view == nil || !rb.stillFollows(view.Descriptor, o.epoch) {
			return errLeaderChanged
		}
		stopped = true
		return c.setAside(ctx, c.shard, nil /* note */, o.reason)
	})
	return stopped
}

// stillFollows reports whether the leader that the caller has seen is still the latest one, as far as this node knows.
func (rb *rebuilder) stillFollows(d *metapb.RangeDescriptor, epoch uint64) bool {
	c, leader := rb.copy, d.ShardLeader
	st, ok := c.host.store.State(c.id)
	return ok && c.isShardOf(d) && leader.GetEpoch() == epoch && !leader.GetClosed() &&
		leader.GetReplicaId() != uint64(st.Replica)
}

func (o *rebuildOrder) isDone() bool {
	select {
	case <-o.done:
		return true
	default:
		return false
	}
}
