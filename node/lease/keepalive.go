package lease

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/desc"
)

// Ten thousand clients that each keep one lease alive make ten thousand calls every few seconds. So the leases of one
// range are batched: while a request to its leader is pending, further leases are queued for the next request. There is
// one pending request per range, whatever the number of clients, and a range without a leader delays only its own
// leases.
//
// An expired lease exists until its keys are deleted (docs/design/client-leases.md), and clients must not be told
// earlier that it is gone. Clients wait for such ending leases in separate requests, so that they delay no other lease.
// The leader of the anchor range holds such a request until one of its leases has ended.

// KeepAliveResult is the result of a keep-alive.
type KeepAliveResult struct {
	TTL      int64 // seconds; 0: the lease does not exist
	Revision int64 // a revision that the lease's anchor range had reached at the time of the keep-alive
	Ending   bool  // the lease has expired, but its keys may still exist: AwaitEnd waits for the outcome
}

// keepAlives holds the keep-alives that wait for a request.
type keepAlives struct {
	mu     sync.Mutex
	queues map[queueKey]*[]renewal // an entry exists while a request is pending
}

// queueKey identifies a batch. rangeID is 0 while the range is unknown.
type queueKey struct {
	keyspace base.KeyspaceID
	rangeID  base.RangeID
	ending   bool
}

// renewal is the request to keep one lease alive.
type renewal struct {
	id    int64
	call  *keepAliveCall
	index int // position of the lease in the call
}

// keepAliveCall is a pending call of KeepAlive or AwaitEnd.
type keepAliveCall struct {
	answers chan keepAliveAnswer // buffered for all leases of the call
	done    <-chan struct{}      // closed when the call no longer waits
}

type keepAliveAnswer struct {
	index int // position of the lease in the call
	kept  KeepAliveResult
	err   error
}

func newKeepAliveCall(ctx context.Context, leases int) *keepAliveCall {
	return &keepAliveCall{answers: make(chan keepAliveAnswer, leases), done: ctx.Done()}
}

func (a *renewal) answer(k KeepAliveResult, err error) {
	assert.Debug(len(a.call.answers) < cap(a.call.answers), "a keep-alive is answered twice")
	a.call.answers <- keepAliveAnswer{a.index, k, err}
}

// KeepAlive renews leases for their whole TTL. It calls onResult for each lease, with its index in ids, as soon as the
// leader of its range answers. It does not wait for ending leases to end. If a range has no leader, only its own leases
// fail. KeepAlive returns the first error after all other leases are answered.
func (l *Leases) KeepAlive(
	ctx context.Context, ks base.KeyspaceID, ids []int64, onResult func(at int, k KeepAliveResult) error,
) error {
	call := newKeepAliveCall(ctx, len(ids))
	groups := make(map[base.RangeID][]renewal)
	for i, id := range ids {
		rng := l.anchor(ks, id)
		groups[rng] = append(groups[rng], renewal{id, call, i})
	}
	for rng, renewals := range groups {
		if l.tryRenewLocally(ctx, ks, rng, renewals) {
			continue
		}
		if err := l.enqueueKeepAlives(queueKey{keyspace: ks, rangeID: rng}, renewals); err != nil {
			return err
		}
	}
	var failed error
	for range ids {
		select {
		case a := <-call.answers:
			if a.err == nil {
				a.err = onResult(a.index, a.kept)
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

// AwaitEnd waits for the outcome of an ending lease. Usually the lease ends, and no later read returns any of its keys.
// If the leader of its anchor range changed before the end was applied, the lease may have time left, and is then
// kept alive.
func (l *Leases) AwaitEnd(ctx context.Context, ks base.KeyspaceID, id int64) (KeepAliveResult, error) {
	call := newKeepAliveCall(ctx, 1)
	key := queueKey{keyspace: ks, rangeID: l.anchor(ks, id), ending: true}
	if err := l.enqueueKeepAlives(key, []renewal{{id: id, call: call}}); err != nil {
		return KeepAliveResult{}, err
	}
	select {
	case a := <-call.answers:
		return a.kept, a.err
	case <-ctx.Done():
		return KeepAliveResult{}, ctx.Err()
	}
}

// anchor returns the range in which a lease is anchored, or 0 if it is not cached.
func (l *Leases) anchor(ks base.KeyspaceID, id int64) base.RangeID {
	return base.RangeID(l.router.Where(ks, eval.LeaseAnchor(id)).Range.GetRangeId())
}

// tryRenewLocally renews the leases at once if this node leads the range, and otherwise returns false.
func (l *Leases) tryRenewLocally(ctx context.Context, ks base.KeyspaceID, rng base.RangeID, renewals []renewal) bool {
	if rng == 0 {
		return false
	}
	q := keepAliveQuery(ks, renewals, false /* awaitEnd */)
	q.RangeId = uint64(rng)
	a, err := l.QueryLeases(ctx, q)
	if err != nil {
		return false
	}
	_, err = answerAll(renewals, a, false /* awaitEnd */)
	return err == nil
}

func keepAliveQuery(ks base.KeyspaceID, renewals []renewal, awaitEnd bool) *kvpb.QueryLeasesRequest {
	q := &kvpb.QueryLeasesRequest{
		KeyspaceId: uint64(ks),
		KeepAlive:  make([]int64, len(renewals)),
		AwaitEnd:   awaitEnd,
	}
	for i := range renewals {
		q.KeepAlive[i] = renewals[i].id
	}
	return q
}

// answerAll answers the calls. With awaitEnd it leaves out leases that are still ending, and returns them.
func answerAll(renewals []renewal, a *kvpb.QueryLeasesResponse, awaitEnd bool) (ending []renewal, err error) {
	if len(a.KeptTtl) != len(renewals) {
		return nil, fmt.Errorf("keep-alive: response has %d leases, want %d", len(a.KeptTtl), len(renewals))
	}
	kept := make([]KeepAliveResult, len(renewals))
	for i := range kept {
		kept[i] = KeepAliveResult{TTL: a.KeptTtl[i], Revision: a.Revision}
	}
	for _, i := range a.Ending {
		if int(i) >= len(kept) {
			return nil, fmt.Errorf("keep-alive: invalid index %d of an ending lease, want less than %d",
				i, len(renewals))
		}
		kept[i].Ending = true
	}
	for i := range renewals {
		if awaitEnd && kept[i].Ending {
			ending = append(ending, renewals[i])
		} else {
			renewals[i].answer(kept[i], nil)
		}
	}
	return ending, nil
}

// enqueueKeepAlives queues leases for the next request to the range, and starts a goroutine that sends requests unless
// one runs.
func (l *Leases) enqueueKeepAlives(key queueKey, renewals []renewal) error {
	l.keepAlives.mu.Lock()
	defer l.keepAlives.mu.Unlock()
	if q := l.keepAlives.queues[key]; q != nil {
		if len(*q)+len(renewals) > leaseKeepAliveQueue {
			return &base.Throttled{What: "keep-alives", RetryAfter: base.ThrottleRetry}
		}
		*q = append(*q, renewals...)
		return nil
	}
	started := l.spawn(func() {
		for batch := renewals; len(batch) > 0; {
			batch = l.keepAlives.next(key, l.sendKeepAlives(key, batch))
		}
	})
	if !started {
		return base.ErrStopped
	}
	if l.keepAlives.queues == nil {
		l.keepAlives.queues = make(map[queueKey]*[]renewal)
	}
	l.keepAlives.queues[key] = &[]renewal{}
	return nil
}

// next returns the next batch: the retries whose callers still wait, followed by queued renewals. If the batch would be
// empty, next removes the queue.
func (k *keepAlives) next(key queueKey, retries []renewal) []renewal {
	retries = slices.DeleteFunc(retries, func(a renewal) bool {
		select {
		case <-a.call.done:
			return true
		default:
			return false
		}
	})
	k.mu.Lock()
	defer k.mu.Unlock()
	q := k.queues[key]
	assert.Debug(q != nil, "two goroutines send the keep-alives of one range")
	assert.Debug(key.ending || len(retries) == 0, "a keep-alive waits for the end of its lease without asking to")
	batch := *q
	if len(batch)+len(retries) == 0 {
		delete(k.queues, key)
		return nil
	}
	n := min(len(batch), leaseQueryIDs-len(retries))
	*q = batch[n:]
	return append(retries, batch[:n]...)
}

// sendKeepAlives sends the requests for a batch. Its leases were in one range when they were looked up; if the range
// was split since, each part gets its own request. It returns the leases that are still ending, if their callers wait
// for the end.
func (l *Leases) sendKeepAlives(key queueKey, batch []renewal) (ending []renewal) {
	ks := key.keyspace
	ctx, cancel := context.WithTimeout(l.ctx, base.RequestTimeout)
	defer cancel()
	for splits := 0; len(batch) > 0; {
		var inRange, rest []renewal
		newQuery := func(r *metapb.RangeDescriptor) *kvpb.QueryLeasesRequest {
			inRange, rest = partition(r, ks, batch)
			return keepAliveQuery(ks, inRange, key.ending)
		}
		a, err := l.query(ctx, ks, eval.LeaseAnchor(batch[0].id), newQuery)
		var severalRanges *base.SeveralRanges
		if errors.As(err, &severalRanges) && splits < leaseAttachTries {
			splits++ // the range was split; its new descriptor is in the cache
			continue
		}
		if err == nil {
			var left []renewal
			left, err = answerAll(inRange, a, key.ending)
			ending = append(ending, left...)
		}
		if err != nil {
			if len(inRange) == 0 { // the range was not found
				inRange, rest = batch, nil
			}
			for i := range inRange {
				inRange[i].answer(KeepAliveResult{}, err)
			}
		}
		assert.Debug(len(inRange) > 0 && len(inRange)+len(rest) == len(batch),
			"a request for keep-alives makes no progress, or loses some")
		batch = rest
	}
	return ending
}

// partition separates the leases anchored in range r from the others.
func partition(r *metapb.RangeDescriptor, ks base.KeyspaceID, batch []renewal) (inRange, rest []renewal) {
	for _, a := range batch {
		if desc.Contains(r, ks, eval.LeaseAnchor(a.id)) {
			inRange = append(inRange, a)
		} else {
			rest = append(rest, a)
		}
	}
	return inRange, rest
}
