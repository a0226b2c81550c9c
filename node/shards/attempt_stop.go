package shards

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

// This file has the steps of a split or merge for which clients wait.

var errOutcomeUnknown = errors.New("the outcome is unknown")

// carryOut takes the steps after the plan.
func (a *attempt) carryOut(ctx context.Context) error {
	assert.Debug(!a.dryRun && a.cut != nil, "a dry run, or an attempt without a plan, is carried out")
	if a.request.IsMerge() {
		if err := a.gather(ctx); err != nil {
			return err
		}
	}
	prepared, err := a.prepareAll(ctx)
	if err != nil {
		return err
	}
	proposed, err := a.stopAndCommit(ctx, prepared)
	if proposed && err != nil {
		return a.resolve(ctx, err)
	}
	return err
}

// stopAndCommit stops the sources, and proposes the cut. If proposed is set, the cut may succeed despite an error.
func (a *attempt) stopAndCommit(ctx context.Context, prepared reshard.Prepared) (proposed bool, _ error) {
	a.setWaiting("other hand-overs on the leader's node come first")
	if err := a.host.handOvers.Acquire(ctx, idleHandOvers); err != nil {
		return false, err
	}
	releaseSlot := sync.OnceFunc(func() { a.host.handOvers.Release(idleHandOvers) })
	defer releaseSlot()
	defer time.AfterFunc(handOverSlotTimeout, releaseSlot).Stop()
	orders, err := a.awaitCopies(ctx, prepared)
	if err != nil {
		return false, err
	}
	assert.Debug(len(orders) == len(a.request.Sources), "a source of a cut gets no order to stop")
	a.setWaiting("the leader is stopping")
	released, stopped, isProposed := make(chan struct{}), make(chan error, len(orders)), new(atomic.Bool)
	defer close(released)
	for _, o := range orders {
		o.released, o.stopped, o.proposed = released, stopped, isProposed
		o.cutter.orderStop(o)
		defer o.cutter.withdraw(o)
	}
	// A copy that is busy with another step must not keep the other source stopped.
	defer time.AfterFunc(stopStartTimeout, func() {
		for _, o := range orders {
			if o.cutter.withdraw(o) {
				stopped <- errors.New("the leader of " + o.copy.String() + " is busy with another change")
			}
		}
	}).Stop()
	for range orders {
		if err := <-stopped; err != nil {
			return false, err
		}
	}
	isProposed.Store(true)
	return true, a.commit(ctx, orders)
}

// awaitCopies returns the orders for the sources, as soon as a stop is likely to succeed. A copy that is left behind
// has to receive the shard again, so a prepared copy gets catchUpTimeout to catch up even if the cut does not need it.
func (a *attempt) awaitCopies(ctx context.Context, prepared reshard.Prepared) ([]*stopOrder, error) {
	for deadline := time.Now().Add(catchUpTimeout); ; {
		if err := cmp.Or(a.refresh(), a.request.Check(), a.checkNodes()); err != nil {
			return nil, err
		}
		var orders []*stopOrder
		var shortage error
		catchingUp := false
		for _, d := range a.request.Sources {
			c := a.registry.servingCopy(d)
			if c == nil {
				return nil, errLeaderChanged
			}
			o := &stopOrder{
				copy:    &c.copyState,
				cutter:  &c.cutter,
				source:  d,
				request: a.request,
				absent:  a.unreachableCopies(d),
			}
			a.host.store.KeepAwake(c.id)
			lagging, err := c.lagging(ctx, d)
			if err != nil {
				return nil, errors.New("the leader's storage does not answer: " + reasonOf(err))
			}
			prepared.Exclude(d, o.absent)
			for _, id := range lagging {
				if n := base.NodeID(desc.Replica(d, id).NodeId); o.absent[n] == "" {
					o.absent[n], catchingUp = "has not caught up", true
					a.setWaiting("the copy on " + n.String() + " is catching up")
				}
			}
			orders, shortage = append(orders, o), cmp.Or(shortage, a.request.CheckQuorum(d, o.absent))
		}
		if a.request.IsMerge() {
			shortage = cmp.Or(shortage, desc.Mergeable(orders[0].source, orders[1].source))
		}
		if !catchingUp || time.Now().After(deadline) {
			return orders, shortage
		}
		if !sleep(ctx, reshardPoll) {
			return nil, ctx.Err()
		}
	}
}

// commit proposes the cut of sources that have stopped.
func (a *attempt) commit(ctx context.Context, orders []*stopOrder) error {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	a.setWaiting("the cut is being committed")
	var stops []*kvpb.ShardStop
	for _, o := range orders {
		assert.Debug(o.term != 0, "a cut is proposed before its source has stopped")
		assert.Debug(o.proposed.Load(), "a cut is proposed, but its source would serve again")
		stops = append(stops, &kvpb.ShardStop{Epoch: o.source.ShardLeader.Epoch, Position: o.position.Proto()})
	}
	left := orders[0]
	stops[0].Reason = a.cut.Reason
	for _, p := range a.cut.To {
		stops[0].NewShards = append(stops[0].NewShards, p.Id)
	}
	assert.Debug(len(stops)+len(stops[0].NewShards) == 3, "a cut is neither a split nor a merge")
	if a.request.IsMerge() {
		_, err := a.ranges.MergeShards(ctx, left.source, orders[1].source, stops[0], stops[1])
		return err
	}
	assert.Debug(a.rightRange != 0 && len(a.request.Key) > 0, "a split lacks its new range or its key")
	return left.copy.proposeInTerm(ctx, left.term, &kvpb.Command{Body: &kvpb.Command_Split{Split: &kvpb.Split{
		ExpectedGeneration: left.source.Generation,
		Key:                a.request.Key,
		RightRangeId:       uint64(a.rightRange),
		Sticky:             !a.request.Automatic,
		Stop:               stops[0],
	}}})
}

// resolve finds out whether a proposal that has returned an error was applied. If so, it returns nil.
func (a *attempt) resolve(ctx context.Context, cause error) error {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	for sleep(ctx, reshardPoll) {
		switch st, _ := a.host.readOutcome(ctx, a.snapshot()); st.GetState() {
		case reshard.Committed, reshard.Done:
			return nil
		case reshard.Cancelled:
			return errors.New("the cut was not committed: " + reasonOf(cause))
		}
	}
	return errOutcomeUnknown
}
