package router

import (
	"context"
	"errors"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/node/tracing"
)

// request is the retry state of a request. The embedded route.Request decides which node to try, and Router.next does
// the lookups and the waiting.
type request struct {
	route.Request
	err            error           // error of the last attempt
	changed        <-chan struct{} // closed when a leader or a descriptor changed since the last attempt began
	checkedDropped bool            // the keyspace was checked for having been dropped
	unanswered     int             // attempts that have exceeded their share of the time (see Router.forward)
	refuseAt       base.Instant    // when to give up for lack of a leader (see refusalDelay); 0 if not set
	throttledUntil base.Instant    // no attempt starts later after a *base.Throttled (see newWrite); 0 if not set
}

// target is where a request goes.
type target struct {
	desc *metapb.RangeDescriptor
	id   base.RangeID
	node base.NodeID
}

func newRequest(ks base.KeyspaceID, key []byte) *request {
	return &request{Request: route.Request{Keyspace: ks, Key: key}}
}

// newWrite returns the request for a command of the given size in bytes. A write that needs room in a memory.Intake may
// be throttled for seconds, and is then slow too. It waits for at most half of its time, like a request that has not
// been read yet. A later attempt could time out with an unknown outcome, whereas a refusal is safe to repeat.
func (r *Router) newWrite(ctx context.Context, ks base.KeyspaceID, key []byte, bytes int) *request {
	q := newRequest(ks, key)
	if bytes > memory.SmallRequestBytes {
		r.limitThrottling(ctx, q)
	}
	return q
}

// limitThrottling lets a request be throttled for half of its remaining time, unless it has such a limit already.
func (r *Router) limitThrottling(ctx context.Context, q *request) {
	if deadline, ok := ctx.Deadline(); ok && q.throttledUntil == 0 {
		q.throttledUntil = r.store.Now().Add(time.Until(deadline) / 2)
	}
}

// throttledTooLong reports whether the last attempt was throttled, and the given time is too late for another.
func (q *request) throttledTooLong(retryAt base.Instant) bool {
	_, throttled := errors.AsType[*base.Throttled](q.err)
	return throttled && q.throttledUntil != 0 && retryAt > q.throttledUntil
}

// next returns the target of a request's next attempt. If the last attempt failed, next backs off first, unless the
// error names a better target. An error of next is final.
func (r *Router) next(ctx context.Context, q *request) (target, error) {
	for {
		if q.err != nil {
			if err := r.afterFailure(ctx, q); err != nil {
				return target{}, err
			}
		}
		q.changed = r.routeChanged()
		d, err := r.findDescriptor(ctx, q.Keyspace, q.Key)
		q.err = err
		if err != nil {
			continue
		}
		assert.Debug(desc.Contains(d, q.Keyspace, q.Key), "a request is routed to a range that does not hold its key")
		to, err := r.choose(q, d)
		q.err = err
		if err == nil {
			return to, nil
		}
	}
}

// choose returns the node of a range to which a request goes.
func (r *Router) choose(q *request, d *metapb.RangeDescriptor) (target, error) {
	id := base.RangeID(d.RangeId)
	local := r.localReplica(id)
	node := q.Node(d, local)
	if node == local.Node && !local.Initialized {
		return target{}, r.Absent(id)
	}
	return target{d, id, node}, nil
}

// afterFailure backs off for the time that meta/route chooses, or until this node learns of a new leader or descriptor.
// It returns an error if the request must not be retried. It gives up early, with a *base.NotLeader, if this node has
// reached no leader for longer than an election takes (outage.go).
func (r *Router) afterFailure(ctx context.Context, q *request) error {
	err := q.err
	r.routes.mu.Lock()
	next := q.Failed(r.routes.cache, err, r.store.Now())
	r.routes.mu.Unlock()
	if next.Err != nil {
		return next.Err
	}
	assert.Debug(!errors.As(err, new(*base.Ambiguous)), "a request is repeated although its outcome is unknown")
	if throttled, ok := errors.AsType[*base.Throttled](err); ok && throttled.Lasting {
		r.limitThrottling(ctx, q)
	}
	if q.throttledTooLong(r.store.Now().Add(next.Wait)) {
		return err
	}
	if next.Refresh != nil {
		r.refreshRoute(next.Refresh, q.Key)
	}
	if next.Wait >= base.RetryMax && !q.checkedDropped && isUnrouted(err) {
		q.checkedDropped = true
		if r.isDropped(ctx, q.Keyspace) {
			return &base.KeyspaceDropped{Keyspace: q.Keyspace}
		}
	}
	if next.Wait > 0 && r.leaderOverdue(err) {
		now := r.store.Now()
		if q.refuseAt == 0 {
			q.refuseAt = now.Add(refusalDelay)
		}
		if now >= q.refuseAt {
			id, _ := missingLeader(err)
			return &base.NotLeader{Range: id}
		}
		next.Wait = min(next.Wait, q.refuseAt.Sub(now))
	}
	_, span := tracing.Start(ctx, "router.backoff")
	r.pause(ctx, next.Wait, q.changed)
	span.End(err)
	switch {
	case r.ctx.Err() != nil:
		return base.ErrStopped
	case ctx.Err() != nil:
		return err // more specific than the context's error
	}
	return nil
}

// recordSuccess records that a leader, or a replica that reaches one, has served a request.
func (r *Router) recordSuccess(q *request, to target) {
	r.routes.mu.Lock()
	q.Succeeded(r.routes.cache)
	r.routes.mu.Unlock()
	r.outages.recordEnd(to.id)
}

// withRetries calls try with the current target for a key, until try succeeds or fails in a way that allows no retry.
func (r *Router) withRetries(ctx context.Context, ks base.KeyspaceID, key []byte, try func(target) error) error {
	for q := newRequest(ks, key); ; {
		to, err := r.next(ctx, q)
		if err != nil {
			return err
		}
		q.err = try(to)
		if q.err == nil {
			r.recordSuccess(q, to)
			return nil
		}
	}
}

// pause waits until the time has passed, changed is closed, or the request or the router ends.
func (r *Router) pause(ctx context.Context, wait time.Duration, changed <-chan struct{}) {
	if wait <= 0 {
		return
	}
	timer := time.NewTimer(wait)
	defer timer.Stop()
	select {
	case <-changed:
	case <-timer.C:
	case <-ctx.Done():
	case <-r.ctx.Done():
	}
}

// isUnrouted reports whether err means that no range is known for the key. If it persists, the keyspace was dropped.
func isUnrouted(err error) bool {
	var moved *base.RangeMoved
	var none *route.NoRange
	return errors.As(err, &moved) || errors.As(err, &none)
}

// isDropped reports whether a keyspace was dropped. It returns false if that cannot be determined within base.RetryMax,
// because `sys` may have no leader.
func (r *Router) isDropped(ctx context.Context, ks base.KeyspaceID) bool {
	ctx, cancel := context.WithTimeout(ctx, base.RetryMax)
	defer cancel()
	gone, err := sysrecords.KeyspaceDropped(ctx, r, ks)
	return err == nil && gone
}

// localReplica returns this node's view of a range.
func (r *Router) localReplica(id base.RangeID) route.LocalReplica {
	local := route.LocalReplica{Node: r.cfg.Node, Initialized: r.store.Has(id)}
	if local.Initialized {
		st, _ := r.store.State(id)
		local.Leader = st.LeaderNode
	}
	return local
}

// preferLocal returns this node as the target if it has a replica that can catch up.
func (r *Router) preferLocal(to target) target {
	if r.readsLocally(to.id) && !r.store.DiskStalled() {
		to.node = r.cfg.Node
	}
	return to
}

// readsLocally reports whether this node has a replica of a range that may serve reads.
func (r *Router) readsLocally(id base.RangeID) bool {
	return r.store.Has(id) && !r.store.Quarantine().Has(id)
}

// Absent returns the error for requests to a range that has no replica here. The error carries the range's cached
// descriptor or, after a merge, the descriptor of the range that subsumed it.
func (r *Router) Absent(id base.RangeID) error {
	return &base.RangeMoved{Range: id, Descriptors: r.routes.replacement(id), Absent: true}
}

// CheckLeads returns nil if this node leads a range, and otherwise the error that sends the caller to the leader.
func (r *Router) CheckLeads(id base.RangeID) error {
	if !r.store.Has(id) {
		return r.Absent(id)
	}
	if st, ok := r.store.State(id); !ok || st.LeaderNode != r.cfg.Node {
		return &base.NotLeader{Range: id, HintNode: st.LeaderNode, HintReplica: st.Leader}
	}
	return nil
}
