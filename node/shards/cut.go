package shards

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// preparation is a call of PrepareCut on this node, which may outlast many requests of the leader.
type preparation struct {
	attempt uint64
	expiry  *time.Timer // cancels the call
	done    chan struct{}
	err     error
}

// stopOrder asks a leading copy to stop for a cut, and to stay stopped until the attempt releases it.
type stopOrder struct {
	copy    *localCopy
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

// startPreparation returns the preparation for a request. It starts one, or postpones the expiry of the existing one.
func (s *Shards) startPreparation(c *localCopy, req *nodepb.PrepareCutRequest) *preparation {
	c.mu.Lock()
	p := c.preparation
	if p != nil && p.attempt == req.Id {
		c.mu.Unlock()
		p.expiry.Reset(preparationTTL)
		return p
	}
	if p != nil {
		p.expiry.Reset(0)
	}
	ctx, cancel := context.WithCancel(s.ctx)
	p = &preparation{attempt: req.Id, expiry: time.AfterFunc(preparationTTL, cancel), done: make(chan struct{})}
	c.preparation = p
	c.mu.Unlock()
	s.spawn(func() {
		defer close(p.done)
		splitter, err := c.splitter()
		p.err = err
		if err == nil {
			p.err = splitter.PrepareCut(ctx, agentwire.DecodeCut(req.Cut))
		}
	})
	return p
}

// stopForCut is the step of a leading copy that obeys a stopOrder.
func (s *Shards) stopForCut(ctx context.Context, c *localCopy, f leadership.Facts) {
	o := c.stopOrder.Swap(nil)
	if o == nil {
		return
	}
	if f.Descriptor.Generation != o.source.Generation {
		o.stopped <- errors.New("the copies or the leader of " + c.String() + " have just changed")
		return
	}
	c.setServing(nil)
	at, err := s.yieldToAll(ctx, c, o)
	if err == nil {
		o.term, o.position = f.Term, *at
	}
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
func (s *Shards) yieldToAll(ctx context.Context, c *localCopy, o *stopOrder) (*leadership.Position, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	c.mu.Lock()
	c.cancelStop = cancel
	c.mu.Unlock()
	s.review(c) // a copy may have failed since this step was chosen
	type answer struct {
		node base.NodeID
		at   shard.Position
		err  error
	}
	d := o.source
	stop, answers := reshard.NewStop(o.request, d, o.absent, s.store.Now()), make(chan answer, len(d.Replicas))
	for _, n := range stop.Targets() {
		s.wg.Go(func() {
			to := s.member(c, d, desc.ReplicaOn(d, n))
			at, err := c.group.Storage.Yield(ctx, c.shard, shard.Epoch(d.ShardLeader.Epoch), to)
			answers <- answer{n, at, err}
		})
	}
	for ctx.Err() == nil {
		now := s.store.Now()
		at, again, err := stop.Next(now, s.store.LentUntil(c.id))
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
func (s *Shards) settle(ctx context.Context, c *localCopy, f leadership.Facts, step leadership.Step) error {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	body := &kvpb.Command_ChangeShard{ChangeShard: &kvpb.ChangeShard{SettleEpoch: step.Epoch}}
	return s.proposeInTerm(ctx, c, f.Term, &kvpb.Command{Body: body})
}
