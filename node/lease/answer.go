package lease

import (
	"context"
	"encoding/binary"
	"errors"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
)

// Answer answers a query about the leases of a range without blocking. As for a read, it checks the leader lease before
// and after.
//
// At the end, the replica must also have applied every entry that another replica may have applied. Such an entry could
// be a split or a merge that moves a client lease to another range. That range's leader counts the TTL from the move,
// so it would miss a keep-alive that this replica acknowledged later. If the replica is behind, the error is a
// *base.NotLeader, and the caller may retry.
func (l *Lessor) Answer(id base.RangeID, q *kvpb.QueryLeasesRequest) (*kvpb.QueryLeasesResponse, error) {
	return l.answer(id, q, func() error { return &base.NotLeader{Range: id} })
}

// AnswerWithin is like Answer, but waits for the replica to catch up. If q.AwaitEnd is set and all leases of the query
// are ending, it also waits until one of them has ended or moved, for at most LeaseAwait. It waits as long for a
// checkpoint that keep-alives need.
func (l *Lessor) AnswerWithin(
	ctx context.Context, id base.RangeID, q *kvpb.QueryLeasesRequest,
) (*kvpb.QueryLeasesResponse, error) {
	timeout := time.NewTimer(LeaseAwait)
	defer timeout.Stop()
	for {
		end := l.nextEnd(id) // before the answer, so that no later end is missed
		a, err := l.answer(id, q, func() error { return l.cfg.Store.AwaitRead(ctx, id) })
		if pending, ok := errors.AsType[*checkpointPending](err); ok {
			end, err = pending.done, pending.NotLeader
		} else if err != nil || !q.AwaitEnd || len(a.Ending) < len(q.KeepAlive) {
			return a, err
		}
		select {
		case <-end:
		case <-timeout.C:
			return a, err
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-l.ctx.Done():
			return nil, &base.NotLeader{Range: id}
		}
	}
}

func (l *Lessor) answer(
	id base.RangeID, q *kvpb.QueryLeasesRequest, catchUp func() error,
) (*kvpb.QueryLeasesResponse, error) {
	h := l.leadership(id)
	if h == nil || h.state.Load() != leading {
		return nil, &base.NotLeader{Range: id}
	}
	lease, ok := l.cfg.Store.Lease(id)
	if !ok || lease.Term() != h.term {
		l.cfg.Store.KeepAwake(id) // a hibernated range has no visible lease, but may have one at the next attempt
		return nil, &base.NotLeader{Range: id}
	}
	a := &request{lessor: l, leadership: h, query: q, resp: &kvpb.QueryLeasesResponse{}}
	if isPaged(q) { // the page must be at least as new as anything that a follower has served
		if err := ensureCaughtUp(lease, catchUp); err != nil {
			return nil, err
		}
	}
	if err := a.checkRange(); err != nil {
		return nil, err
	}
	a.resp.Revision = int64(a.view.Counters.Revision)
	if err := a.answer(); err != nil {
		return nil, err
	}
	if err := ensureCaughtUp(lease, catchUp); err != nil {
		return nil, err
	}
	if err := a.checkRange(); err != nil {
		return nil, err
	}
	if !lease.Valid() {
		return nil, &base.NotLeader{Range: id}
	}
	l.renewed.Add(a.renewed)
	return a.resp, nil
}

// isPaged reports whether a query reads a page of the range's stored state.
func isPaged(q *kvpb.QueryLeasesRequest) bool { return q.List || q.KeysOf != 0 || q.Attachments }

// ensureCaughtUp calls catchUp, unless the replica has applied every entry that another replica can have applied.
func ensureCaughtUp(lease store.Lease, catchUp func() error) error {
	if lease.CaughtUp() {
		return nil
	}
	return catchUp()
}

// request is a query that is being answered.
type request struct {
	lessor     *Lessor
	leadership *leadership
	query      *kvpb.QueryLeasesRequest
	view       *apply.View
	resp       *kvpb.QueryLeasesResponse
	renewed    uint64
}

// checkRange returns an error unless the range holds everything that the query is about.
func (a *request) checkRange() error {
	a.view = a.lessor.cfg.Store.View(a.leadership.id)
	switch {
	case a.view == nil:
		return &base.RangeMoved{Range: a.leadership.id}
	case base.KeyspaceID(a.query.KeyspaceId) != a.leadership.keyspace:
		return a.movedError()
	case desc.IsFrozen(a.view.Descriptor):
		return desc.FrozenError(a.view.Descriptor)
	}
	for _, id := range a.query.KeepAlive {
		if !a.inRange(id) {
			return a.movedError()
		}
	}
	if a.query.TimeToLive != 0 && !a.inRange(a.query.TimeToLive) ||
		isPaged(a.query) && !desc.Contains(a.view.Descriptor, a.leadership.keyspace, a.query.Start) {
		return a.movedError()
	}
	return nil
}

func (a *request) answer() error {
	switch {
	case len(a.query.KeepAlive) > 0:
		return a.keepAlive()
	case a.query.List:
		return a.list()
	case a.query.KeysOf != 0:
		return a.keys()
	case a.query.Attachments:
		return a.attachments()
	}
	return a.timeToLive()
}

func (a *request) movedError() error {
	return &base.RangeMoved{Range: a.leadership.id, Descriptors: []*metapb.RangeDescriptor{a.view.Descriptor}}
}

// inRange reports whether a lease with this ID is anchored in the range.
func (a *request) inRange(id int64) bool {
	return desc.Contains(a.view.Descriptor, a.leadership.keyspace, eval.LeaseAnchor(id))
}

// keepAlive renews all leases of the query, or refuses it as a whole.
func (a *request) keepAlive() error {
	now := a.lessor.cfg.Store.Now()
	a.resp.KeptTtl = make([]int64, len(a.query.KeepAlive))
	var unknown []int64
	var pending error
	a.leadership.mu.Lock()
	assert.Debug(a.leadership.core != nil, "keep-alives are answered before the leases are loaded")
	for i, id := range a.query.KeepAlive {
		ttl, ending := a.leadership.core.KeepAlive(id, now)
		a.resp.KeptTtl[i] = ttl
		switch {
		case ttl != 0 && a.leadership.core.HasExpiry(id):
			pending = a.leadership.checkpointError()
		case ttl != 0:
			a.renewed++
		case ending:
			a.resp.Ending = append(a.resp.Ending, uint32(i))
		default:
			unknown = append(unknown, id)
		}
	}
	a.leadership.mu.Unlock()
	if pending != nil {
		a.lessor.signal()
		return pending
	}
	for _, id := range unknown {
		if err := a.confirmMissing(id); err != nil {
			return err
		}
	}
	return nil
}

// confirmMissing checks that a lease which is unknown in memory is not in the store either. A merge may just have added
// the lease to the range.
func (a *request) confirmMissing(id int64) error {
	rec, err := a.lessor.cfg.Store.ClientLease(a.leadership.id, id)
	if err == nil && rec != nil {
		err = &base.NotLeader{Range: a.leadership.id} // the caller retries until the lease is loaded
	}
	return err
}

func (a *request) timeToLive() error {
	id := a.query.TimeToLive
	a.resp.RemainingSeconds = -1
	a.leadership.mu.Lock()
	left, known := a.leadership.core.Remaining(id, a.lessor.cfg.Store.Now())
	a.leadership.mu.Unlock()
	if !known {
		return a.confirmMissing(id)
	}
	rec, err := a.lessor.cfg.Store.ClientLease(a.leadership.id, id)
	if err != nil || rec == nil {
		return err
	}
	a.resp.Lease, a.resp.RemainingSeconds = rec, int64(left/time.Second)
	return nil
}

// firstID returns the lease at which the requested page starts.
func (a *request) firstID() int64 {
	if len(a.query.From) != 8 {
		return 0
	}
	return int64(binary.BigEndian.Uint64(a.query.From))
}

func (a *request) attachments() error {
	page, next, err := a.lessor.cfg.Store.ClientLeaseAttachments(a.leadership.id, a.firstID(), leaseQueryAttachments)
	a.resp.Attachments, a.resp.End = &kvpb.LeaseAttachments{Leases: page}, a.view.Descriptor.End
	if next != 0 {
		a.resp.Next = eval.LeaseAnchor(next)
	}
	return err
}

func (a *request) list() error {
	page, next, err := a.lessor.cfg.Store.ClientLeases(a.leadership.id, a.firstID(), leaseQueryIDs)
	if err != nil {
		return err
	}
	now := a.lessor.cfg.Store.Now()
	a.leadership.mu.Lock()
	for _, rec := range page {
		left, known := a.leadership.core.Remaining(rec.Id, now)
		if !known { // a merge has just added the lease, which starts with its whole TTL
			left = time.Duration(rec.Ttl) * time.Second
		}
		a.resp.Leases, a.resp.LeftMicros = append(a.resp.Leases, rec.Id), append(a.resp.LeftMicros, left.Microseconds())
	}
	a.leadership.mu.Unlock()
	a.resp.End = a.view.Descriptor.End
	if next != 0 {
		a.resp.Next = eval.LeaseAnchor(next)
	}
	return nil
}

func (a *request) keys() error {
	a.resp.End = a.view.Descriptor.End
	keys, next, err := a.lessor.cfg.Store.ClientLeaseKeys(a.leadership.id, a.query.KeysOf, a.query.From, leaseQueryIDs)
	a.resp.Keys, a.resp.Next = keys, next
	return err
}
