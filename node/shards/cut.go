package shards

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/internal/stall"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// cutter takes a copy's part in a split or merge, which an attempt directs. Every copy prepares the cut, and the leader
// stops for it. After the commit the copy is outdated, and its cleanup cuts the data.
type cutter struct {
	copy   *copyState
	inSync *inSyncSet

	order       atomic.Pointer[stopOrder] // set until the copy starts to stop for a split or merge
	preparation *preparation              // the latest call of PrepareCut; guarded by copy.mu
}

// preparation is a call of PrepareCut on this node, which may outlast many requests of the leader.
type preparation struct {
	attempt uint64
	expiry  *time.Timer // cancels the call
	once    sync.Once
	done    chan struct{}
	err     error
}

// stopOrder asks a leading copy to stop for a cut, and to stay stopped until the attempt releases it.
type stopOrder struct {
	copy    *copyState
	cutter  *cutter                 // of that copy
	source  *metapb.RangeDescriptor // the order is valid only for this generation
	request reshard.Request
	absent  reshard.Absences

	released <-chan struct{}
	proposed *atomic.Bool // final once released is closed

	// The copy sets term and position before it sends nil to stopped, which has room for the results of all sources.
	stopped  chan<- error
	term     uint64
	position leadership.Position
}

// prepare returns the preparation for a request. It starts one, or postpones the expiry of the existing one.
func (ct *cutter) prepare(req *nodepb.PrepareCutRequest) *preparation {
	c := ct.copy
	c.mu.Lock()
	p := ct.preparation
	if p != nil && p.attempt == req.Id {
		c.mu.Unlock()
		p.expiry.Reset(preparationTTL)
		return p
	}
	if p != nil {
		p.expiry.Reset(0)
	}
	ctx, cancel := context.WithCancel(c.host.ctx)
	p = &preparation{attempt: req.Id, expiry: time.AfterFunc(preparationTTL, cancel), done: make(chan struct{})}
	ct.preparation = p
	c.mu.Unlock()
	c.host.spawn(func() {
		call, stop := c.group.withStallTimeout(ctx, prepareTimeout, idsOfParts(req.Cut.From)...)
		defer stop()
		context.AfterFunc(call, func() { p.end(context.Cause(call)) }) // the storage may ignore its context
		splitter, err := c.splitter()
		if err == nil {
			err = splitter.PrepareCut(call, agentwire.DecodeCut(req.Cut))
		}
		p.end(stall.Explain(call, err))
	})
	return p
}

// end sets the result, unless the preparation has one.
func (p *preparation) end(err error) {
	p.once.Do(func() {
		p.err = err
		close(p.done)
	})
}

// orderStop asks the copy to stop in its next step.
func (ct *cutter) orderStop(o *stopOrder) {
	assert.Debug(!ct.hasOrder(), "two attempts order a copy to stop")
	assert.Debug(o.cutter == ct && ct.copy.isShardOf(o.source), "a copy gets the order of another shard")
	ct.order.Store(o)
	ct.copy.wake()
}

// withdraw takes an order back. It returns false if the copy has started to obey it, or it was already withdrawn.
func (ct *cutter) withdraw(o *stopOrder) bool { return ct.order.CompareAndSwap(o, nil) }

// hasOrder reports whether an attempt waits for the copy to start stopping.
func (ct *cutter) hasOrder() bool { return ct.order.Load() != nil }

// stop is the step of a leading copy that obeys a stopOrder.
func (ct *cutter) stop(ctx context.Context, f leadership.Facts) {
	c := ct.copy
	o := ct.order.Swap(nil)
	if o == nil {
		return
	}
	if f.Descriptor.Generation != o.source.Generation {
		o.stopped <- errors.New("the copies or the leader of " + c.String() + " have just changed")
		return
	}
	c.stopServingForYield(f.Descriptor.ShardLeader.Epoch)
	at, err := ct.yieldToAll(ctx, o)
	if err == nil {
		o.term, o.position = f.Term, *at
	}
	assert.Debug(len(o.stopped) < cap(o.stopped), "an order to stop has two results")
	o.stopped <- err
	mayBeProposed := err == nil
	if mayBeProposed {
		select {
		case <-o.released:
			mayBeProposed = o.proposed.Load()
		case <-ctx.Done():
		}
	}
	c.updateUnlessRestarted(func() { c.core.OnStoppedForCut(f, at, mayBeProposed) })
}

// yieldToAll stops the storage, and returns the position that enough copies have reached. It gives up as soon as
// a copy has to leave the in-sync set, because Yield may be waiting for that copy, and clients are waiting for Yield.
func (ct *cutter) yieldToAll(ctx context.Context, o *stopOrder) (*leadership.Position, error) {
	c := ct.copy
	assert.Debug(c.serving.Load() == nil, "a copy yields for a cut while it may serve")
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	ct.inSync.cancelOnFault(cancel)
	type answer struct {
		node base.NodeID
		at   shard.Position
		err  error
	}
	d := o.source
	stop, answers := reshard.NewStop(o.request, d, o.absent, c.host.store.Now()), make(chan answer, len(d.Replicas))
	for _, n := range stop.Targets() {
		c.host.wg.Go(func() {
			to := c.describeReplica(d, desc.ReplicaOn(d, n))
			at, err := c.group.Storage.Yield(ctx, c.shard, shard.Epoch(d.ShardLeader.Epoch), to)
			answers <- answer{n, at, err}
		})
	}
	for ctx.Err() == nil {
		now := c.host.store.Now()
		at, again, err := stop.Next(now, c.host.store.LentUntil(c.id))
		if at != nil || err != nil {
			return at, err
		}
		select {
		case a := <-answers:
			if a.err != nil {
				stop.OnFailed(a.node, reasonOf(a.err))
			} else {
				stop.OnYielded(a.node, positionOf(a.at))
			}
		case <-time.After(again.Sub(now)):
		case <-o.released: // the other source could not stop
			return nil, context.Canceled
		case <-ctx.Done():
		}
	}
	if errors.Is(context.Cause(ctx), errCopyFailed) {
		return nil, errCopyFailed
	}
	return nil, errLeaderChanged
}

// settle records that enough copies of a new shard have its data.
func (ct *cutter) settle(ctx context.Context, f leadership.Facts, step leadership.Step) error {
	assert.Debug(f.Descriptor.Shard.Unsettled && step.Epoch == f.Descriptor.ShardLeader.GetEpoch(),
		"a shard settles twice, or at an epoch that is not the present one")
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	body := &kvpb.Command_ChangeShard{ChangeShard: &kvpb.ChangeShard{SettleEpoch: step.Epoch}}
	return ct.copy.proposeInTerm(ctx, f.Term, &kvpb.Command{Body: body})
}
