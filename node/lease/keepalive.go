package lease

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/api/rangepb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/desc"
)

// Ten thousand clients that each keep one lease alive make ten thousand calls every few seconds. So the leases of one
// range are batched: while a request to its leader is pending, further leases are queued for the next request. There is
// one pending request per range, whatever the number of clients, and a range without a leader delays only its own
// leases.
//
// An expired lease exists until its keys are deleted (RFC 6), and clients must not be told earlier that it is gone.
// Such ending leases are requested separately, and their anchor range's leader holds the request until one of them has
// ended, so they delay no other lease.

// Kept is the result of a keep-alive.
type Kept struct {
	TTL      int64 // seconds; 0: the lease does not exist
	Revision int64 // revision of the lease's anchor range, at most that at the time of the keep-alive
	Ending   bool  // the lease has expired, but its keys may still exist: AwaitEnd waits for the outcome
}

// keepAlives holds the keep-alives that wait for a request.
type keepAlives struct {
	mu     sync.Mutex
	queues map[queueKey]*[]keepAsk // an entry exists while a request is pending
}

// queueKey identifies a batch. rng is 0 while the range is unknown.
type queueKey struct {
	ks     base.KeyspaceID
	rng    base.RangeID
	ending bool
}

// keepAsk is one lease of a call.
type keepAsk struct {
	id   int64
	call *keepCall
	at   int // index in the call
}

// keepCall is a pending call.
type keepCall struct {
	answers chan keepAnswer // with room for all
	over    <-chan struct{} // closed when the call no longer waits
}

type keepAnswer struct {
	at   int // in the call
	kept Kept
	err  error
}

func newKeepCall(ctx context.Context, leases int) *keepCall {
	return &keepCall{answers: make(chan keepAnswer, leases), over: ctx.Done()}
}

func (a *keepAsk) answer(k Kept, err error) { a.call.answers <- keepAnswer{a.at, k, err} }

// KeepAlive renews leases for their whole TTL. It calls answered for each of them as soon as the leader of its range
// answers, and does not wait for those that are ending. A range without a leader fails its own leases only: KeepAlive
// returns the first error at the end.
func (l *Leases) KeepAlive(
	ctx context.Context, ks base.KeyspaceID, ids []int64, answered func(at int, k Kept) error,
) error {
	call := newKeepCall(ctx, len(ids))
	groups := make(map[base.RangeID][]keepAsk)
	for i, id := range ids {
		rng := l.anchor(ks, id)
		groups[rng] = append(groups[rng], keepAsk{id, call, i})
	}
	for rng, asks := range groups {
		if l.keepHere(ctx, ks, rng, asks) {
			continue
		}
		if err := l.enqueueKeepAlives(queueKey{ks: ks, rng: rng}, asks); err != nil {
			return err
		}
	}
	var failed error
	for range ids {
		select {
		case a := <-call.answers:
			if a.err == nil {
				a.err = answered(a.at, a.kept)
			}
			if failed == nil {
				failed = a.err
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return failed
}

// AwaitEnd waits for the outcome of an ending lease. Usually it ends, after which no read returns a key of it. If the
// leader of its anchor range changed before the end was applied, the lease has its full TTL again and is kept alive.
func (l *Leases) AwaitEnd(ctx context.Context, ks base.KeyspaceID, id int64) (Kept, error) {
	call := newKeepCall(ctx, 1)
	if err := l.enqueueKeepAlives(queueKey{ks, l.anchor(ks, id), true}, []keepAsk{{id, call, 0}}); err != nil {
		return Kept{}, err
	}
	select {
	case a := <-call.answers:
		return a.kept, a.err
	case <-ctx.Done():
		return Kept{}, ctx.Err()
	}
}

// anchor returns the range in which a lease is anchored, or 0 if it is not cached.
func (l *Leases) anchor(ks base.KeyspaceID, id int64) base.RangeID {
	return base.RangeID(l.router.Where(ks, eval.LeaseAnchor(id)).Range.GetRangeId())
}

// keepHere handles the leases at once if this node leads the range, and otherwise returns false.
func (l *Leases) keepHere(ctx context.Context, ks base.KeyspaceID, rng base.RangeID, asks []keepAsk) bool {
	if rng == 0 {
		return false
	}
	q := keepAliveQuery(ks, asks, false)
	q.RangeId = uint64(rng)
	a, err := l.QueryLeases(ctx, q)
	if err != nil {
		return false
	}
	_, err = answerAll(asks, a, false)
	return err == nil
}

func keepAliveQuery(ks base.KeyspaceID, asks []keepAsk, awaitEnd bool) *rangepb.QueryLeasesRequest {
	q := &rangepb.QueryLeasesRequest{KeyspaceId: uint64(ks), KeepAlive: make([]int64, len(asks)), AwaitEnd: awaitEnd}
	for i := range asks {
		q.KeepAlive[i] = asks[i].id
	}
	return q
}

// answerAll answers the calls. With awaitEnd it leaves out leases that are still ending, and returns them.
func answerAll(asks []keepAsk, a *rangepb.QueryLeasesResponse, awaitEnd bool) (ending []keepAsk, err error) {
	if len(a.KeptTtl) != len(asks) {
		return nil, fmt.Errorf("keep-alive: response has %d leases, want %d", len(a.KeptTtl), len(asks))
	}
	kept := make([]Kept, len(asks))
	for i := range kept {
		kept[i] = Kept{TTL: a.KeptTtl[i], Revision: a.Revision}
	}
	for _, i := range a.Ending {
		if int(i) >= len(kept) {
			return nil, fmt.Errorf("keep-alive: invalid index %d of an ending lease, want less than %d", i, len(asks))
		}
		kept[i].Ending = true
	}
	for i := range asks {
		if awaitEnd && kept[i].Ending {
			ending = append(ending, asks[i])
		} else {
			asks[i].answer(kept[i], nil)
		}
	}
	return ending, nil
}

// enqueueKeepAlives queues leases for the next request to the range, and starts a goroutine that sends requests unless
// one runs.
func (l *Leases) enqueueKeepAlives(key queueKey, asks []keepAsk) error {
	l.keepAlives.mu.Lock()
	defer l.keepAlives.mu.Unlock()
	if q := l.keepAlives.queues[key]; q != nil {
		if len(*q)+len(asks) > leaseKeepAliveQueue {
			return &base.Throttled{What: "keep-alives", RetryAfter: base.ThrottleRetry}
		}
		*q = append(*q, asks...)
		return nil
	}
	started := l.start(func() {
		for batch := asks; len(batch) > 0; {
			batch = l.keepAlives.next(key, l.sendKeepAlives(key, batch))
		}
	})
	if !started {
		return base.ErrStopped
	}
	if l.keepAlives.queues == nil {
		l.keepAlives.queues = make(map[queueKey]*[]keepAsk)
	}
	l.keepAlives.queues[key] = &[]keepAsk{}
	return nil
}

// next returns the next batch: the leases of again that are still waited for, and queued ones. If there are none, it
// removes the queue.
func (k *keepAlives) next(key queueKey, again []keepAsk) []keepAsk {
	again = slices.DeleteFunc(again, func(a keepAsk) bool {
		select {
		case <-a.call.over:
			return true
		default:
			return false
		}
	})
	k.mu.Lock()
	defer k.mu.Unlock()
	q := k.queues[key]
	batch := *q
	if len(batch)+len(again) == 0 {
		delete(k.queues, key)
		return nil
	}
	n := min(len(batch), leaseQueryIDs-len(again))
	*q = batch[n:]
	return append(again, batch[:n]...)
}

// sendKeepAlives sends the requests for a batch. Its leases were in one range when they were looked up; if the range
// was split since, each part gets its own request. It returns the leases whose end is awaited and has not come.
func (l *Leases) sendKeepAlives(key queueKey, batch []keepAsk) (ending []keepAsk) {
	ks := key.ks
	ctx, cancel := context.WithTimeout(l.ctx, base.RequestTimeout)
	defer cancel()
	for several := 0; len(batch) > 0; {
		var mine, rest []keepAsk
		a, err := l.query(ctx,
			ks, eval.LeaseAnchor(batch[0].id), func(r *metapb.RangeDescriptor) *rangepb.QueryLeasesRequest {
				mine, rest = partition(r, ks, batch)
				return keepAliveQuery(ks, mine, key.ending)
			})
		var cut *base.SeveralRanges
		if errors.As(err, &cut) && several < leaseAttachTries {
			several++ // the range was split; its new descriptor is in the cache
			continue
		}
		if err == nil {
			var left []keepAsk
			left, err = answerAll(mine, a, key.ending)
			ending = append(ending, left...)
		}
		if err != nil {
			if len(mine) == 0 { // the range was not found
				mine, rest = batch, nil
			}
			for i := range mine {
				mine[i].answer(Kept{}, err)
			}
		}
		batch = rest
	}
	return ending
}

// partition separates the leases anchored in range r from the others.
func partition(r *metapb.RangeDescriptor, ks base.KeyspaceID, batch []keepAsk) (mine, rest []keepAsk) {
	for _, a := range batch {
		if desc.Contains(r, ks, eval.LeaseAnchor(a.id)) {
			mine = append(mine, a)
		} else {
			rest = append(rest, a)
		}
	}
	return mine, rest
}
