package shards

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

// This file has the steps of a split or merge for which clients wait.

var (
	errOutcomeUnknown = errors.New("the outcome is unknown")
	errCopyFailed     = errors.New("a copy has to leave the in-sync set first")
)

// carryOut takes the steps after the plan.
func (s *Shards) carryOut(ctx context.Context, a *attempt) error {
	if a.request.IsMerge() {
		if err := s.gather(ctx, a); err != nil {
			return err
		}
	}
	prepared, err := s.prepareAll(ctx, a)
	if err != nil {
		return err
	}
	proposed, err := s.stopAndCommit(ctx, a, prepared)
	if proposed && err != nil {
		return s.resolve(ctx, a, err)
	}
	return err
}

// stopAndCommit stops the sources, and proposes the cut. If proposed is set, the cut may succeed despite an error.
func (s *Shards) stopAndCommit(ctx context.Context, a *attempt, prepared reshard.Prepared) (proposed bool, _ error) {
	a.setWaiting("other hand-overs on the leader's node come first")
	if err := s.handOvers.Acquire(ctx, idleHandOvers); err != nil {
		return false, err
	}
	releaseSlot := sync.OnceFunc(func() { s.handOvers.Release(idleHandOvers) })
	defer releaseSlot()
	defer time.AfterFunc(handOverSlotTimeout, releaseSlot).Stop()
	orders, err := s.awaitCopies(ctx, a, prepared)
	if err != nil {
		return false, err
	}
	a.setWaiting("the leader is stopping")
	released, stopped, isProposed := make(chan struct{}), make(chan error, len(orders)), new(atomic.Bool)
	defer close(released)
	for _, o := range orders {
		o.released, o.stopped, o.proposed = released, stopped, isProposed
		o.copy.stopOrder.Store(o)
		defer o.copy.stopOrder.CompareAndSwap(o, nil)
		s.wake(o.copy)
	}
	// A copy that is busy with another step must not keep the other source stopped.
	defer time.AfterFunc(stopStartTimeout, func() {
		for _, o := range orders {
			if o.copy.stopOrder.CompareAndSwap(o, nil) {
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
	return true, s.commit(ctx, a, orders)
}

// awaitCopies returns the orders for the sources, as soon as a stop is likely to succeed. A copy that is left behind
// has to receive the shard again, so a prepared copy gets catchUpTimeout to catch up even if the cut does not need it.
func (s *Shards) awaitCopies(ctx context.Context, a *attempt, prepared reshard.Prepared) ([]*stopOrder, error) {
	for deadline := time.Now().Add(catchUpTimeout); ; {
		if err := cmp.Or(s.refresh(a), a.request.Check(), s.checkNodes(a)); err != nil {
			return nil, err
		}
		var orders []*stopOrder
		var shortage error
		catchingUp := false
		for _, d := range a.request.Sources {
			o := &stopOrder{copy: s.servingCopy(d), source: d, request: a.request, absent: s.unreachableCopies(d)}
			if o.copy == nil {
				return nil, errLeaderChanged
			}
			s.store.KeepAwake(o.copy.id)
			lagging, err := s.Lagging(ctx, d)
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
func (s *Shards) commit(ctx context.Context, a *attempt, orders []*stopOrder) error {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	a.setWaiting("the cut is being committed")
	var stops []*kvpb.ShardStop
	for _, o := range orders {
		stops = append(stops, &kvpb.ShardStop{Epoch: o.source.ShardLeader.Epoch, Position: o.position.Proto()})
	}
	left := orders[0]
	stops[0].Reason = a.cut.Reason
	for _, p := range a.cut.To {
		stops[0].NewShards = append(stops[0].NewShards, p.Id)
	}
	if a.request.IsMerge() {
		_, err := s.ranges.MergeShards(ctx, left.source, orders[1].source, stops[0], stops[1])
		return err
	}
	return s.proposeInTerm(ctx, left.copy, left.term, &kvpb.Command{Body: &kvpb.Command_Split{Split: &kvpb.Split{
		ExpectedGeneration: left.source.Generation,
		Key:                a.request.Key,
		RightRangeId:       uint64(a.rightRange),
		Sticky:             !a.request.Automatic,
		Stop:               stops[0],
	}}})
}

// resolve finds out whether a proposal that has returned an error was applied. If so, it returns nil.
func (s *Shards) resolve(ctx context.Context, a *attempt, cause error) error {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	for sleep(ctx, reshardPoll) {
		switch st, _ := s.readOutcome(ctx, a.snapshot()); st.GetState() {
		case reshard.Committed, reshard.Done:
			return nil
		case reshard.Cancelled:
			return errors.New("the cut was not committed: " + reasonOf(cause))
		}
	}
	return errOutcomeUnknown
}
