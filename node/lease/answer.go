package lease

import (
	"context"
	"encoding/binary"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/api/rangepb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
)

// Answer answers a query about the leases of a range without blocking. It checks the leader lease before and after, as
// for a read. At the end the replica must have applied everything that another replica may act on: if the range was
// split, or is being subsumed by another, the leader there gives the lease its whole TTL from then on, and a keep-alive
// that is answered later would be lost. If the replica is not that far, the error is a *base.NotLeader, and the caller
// may ask again.
func (l *Lessor) Answer(id base.RangeID, q *rangepb.QueryLeasesRequest) (*rangepb.QueryLeasesResponse, error) {
	return l.answer(id, q, func() error { return &base.NotLeader{Range: id} })
}

// AnswerWithin is like Answer, but waits until the replica has applied what it must. If the query says so, it also
// waits until one of the leases to be kept alive has ended, or can no longer be answered for here.
func (l *Lessor) AnswerWithin(
	ctx context.Context, id base.RangeID, q *rangepb.QueryLeasesRequest,
) (*rangepb.QueryLeasesResponse, error) {
	patience := time.NewTimer(LeaseAwait)
	defer patience.Stop()
	for {
		end := l.nextEnd(id) // before the answer, so that no later end is missed
		a, err := l.answer(id, q, func() error { return l.cfg.Store.AwaitRead(ctx, id) })
		if err != nil || !q.AwaitEnd || len(a.Ending) < len(q.KeepAlive) {
			return a, err
		}
		select {
		case <-end:
		case <-patience.C:
			return a, nil
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-l.ctx.Done():
			return nil, &base.NotLeader{Range: id}
		}
	}
}

func (l *Lessor) answer(
	id base.RangeID, q *rangepb.QueryLeasesRequest, catchUp func() error,
) (*rangepb.QueryLeasesResponse, error) {
	h := l.leadership(id)
	if h == nil || h.state.Load() != leading {
		return nil, &base.NotLeader{Range: id}
	}
	lease, ok := l.cfg.Store.Lease(id)
	if !ok || lease.Term() != h.term {
		l.cfg.Store.KeepAwake(id) // a hibernated range has no visible lease, but may have one at the next attempt
		return nil, &base.NotLeader{Range: id}
	}
	a := &request{l: l, h: h, q: q, out: &rangepb.QueryLeasesResponse{}}
	if isPaged(q) { // what is read from the store must be as new as anything that a follower has shown
		if err := caughtUp(lease, catchUp); err != nil {
			return nil, err
		}
	}
	if err := a.checkRange(); err != nil {
		return nil, err
	}
	a.out.Revision = int64(a.view.Counters.Revision)
	if err := a.answer(); err != nil {
		return nil, err
	}
	if err := caughtUp(lease, catchUp); err != nil {
		return nil, err
	}
	if err := a.checkRange(); err != nil {
		return nil, err
	}
	if !lease.Valid() {
		return nil, &base.NotLeader{Range: id}
	}
	l.kept.Add(a.kept)
	return a.out, nil
}

// isPaged reports whether a query reads a page of the range's stored state.
func isPaged(q *rangepb.QueryLeasesRequest) bool { return q.List || q.KeysOf != 0 || q.Attachments }

// caughtUp calls catchUp unless the replica has applied everything that any other can have applied.
func caughtUp(lease store.Lease, catchUp func() error) error {
	if lease.CaughtUp() {
		return nil
	}
	return catchUp()
}

// request is a query that is being answered.
type request struct {
	l    *Lessor
	h    *leadership
	q    *rangepb.QueryLeasesRequest
	view *apply.View
	out  *rangepb.QueryLeasesResponse
	kept uint64
}

// checkRange returns an error unless the range holds everything that the query is about.
func (a *request) checkRange() error {
	a.view = a.l.cfg.Store.View(a.h.id)
	switch {
	case a.view == nil:
		return &base.RangeMoved{Range: a.h.id}
	case base.KeyspaceID(a.q.KeyspaceId) != a.h.ks:
		return a.moved()
	case desc.IsFrozen(a.view.Descriptor):
		return desc.FrozenError(a.view.Descriptor)
	}
	for _, id := range a.q.KeepAlive {
		if !a.inRange(id) {
			return a.moved()
		}
	}
	if a.q.TimeToLive != 0 && !a.inRange(a.q.TimeToLive) ||
		isPaged(a.q) && !desc.Contains(a.view.Descriptor, a.h.ks, a.q.Start) {
		return a.moved()
	}
	return nil
}

func (a *request) answer() error {
	switch {
	case len(a.q.KeepAlive) > 0:
		return a.keepAlive()
	case a.q.List:
		return a.list()
	case a.q.KeysOf != 0:
		return a.keys()
	case a.q.Attachments:
		return a.attachments()
	}
	return a.timeToLive()
}

func (a *request) moved() error {
	return &base.RangeMoved{Range: a.h.id, Descriptors: []*metapb.RangeDescriptor{a.view.Descriptor}}
}

// inRange reports whether a lease with this ID is anchored in the range.
func (a *request) inRange(id int64) bool {
	return desc.Contains(a.view.Descriptor, a.h.ks, eval.LeaseAnchor(id))
}

// keepAlive renews all leases of the query, or refuses it as a whole.
func (a *request) keepAlive() error {
	now := a.l.cfg.Store.Now()
	a.out.KeptTtl = make([]int64, len(a.q.KeepAlive))
	var unknown []int64
	a.h.mu.Lock()
	for i, id := range a.q.KeepAlive {
		ttl, ending := a.h.core.KeepAlive(id, now)
		a.out.KeptTtl[i] = ttl
		switch {
		case ttl != 0:
			a.kept++
		case ending:
			a.out.Ending = append(a.out.Ending, uint32(i))
		default:
			unknown = append(unknown, id)
		}
	}
	a.h.mu.Unlock()
	for _, id := range unknown {
		if err := a.confirmMissing(id); err != nil {
			return err
		}
	}
	return nil
}

// confirmMissing checks that an unknown lease does not exist. One that came with a merge will be known in a moment.
func (a *request) confirmMissing(id int64) error {
	rec, err := a.l.cfg.Store.ClientLease(a.h.id, id)
	if err == nil && rec != nil {
		err = &base.NotLeader{Range: a.h.id} // it will be known at the next attempt
	}
	return err
}

func (a *request) timeToLive() error {
	id := a.q.TimeToLive
	a.out.RemainingSeconds = -1
	a.h.mu.Lock()
	left, known := a.h.core.Remaining(id, a.l.cfg.Store.Now())
	a.h.mu.Unlock()
	if !known {
		return a.confirmMissing(id)
	}
	rec, err := a.l.cfg.Store.ClientLease(a.h.id, id)
	if err != nil || rec == nil {
		return err
	}
	a.out.Lease, a.out.RemainingSeconds = rec, int64(left/time.Second)
	return nil
}

// firstID returns the lease at which the requested page starts.
func (a *request) firstID() int64 {
	if len(a.q.From) != 8 {
		return 0
	}
	return int64(binary.BigEndian.Uint64(a.q.From))
}

func (a *request) attachments() error {
	page, next, err := a.l.cfg.Store.ClientLeaseAttachments(a.h.id, a.firstID(), leaseQueryAttachments)
	a.out.Attachments, a.out.End = &rangepb.LeaseAttachments{Leases: page}, a.view.Descriptor.End
	if next != 0 {
		a.out.Next = eval.LeaseAnchor(next)
	}
	return err
}

func (a *request) list() error {
	page, next, err := a.l.cfg.Store.ClientLeases(a.h.id, a.firstID(), leaseQueryIDs)
	if err != nil {
		return err
	}
	now := a.l.cfg.Store.Now()
	a.h.mu.Lock()
	for _, rec := range page {
		left, known := a.h.core.Remaining(rec.Id, now)
		if !known { // it came with a merge, and gets its whole TTL
			left = time.Duration(rec.Ttl) * time.Second
		}
		a.out.Leases, a.out.LeftMicros = append(a.out.Leases, rec.Id), append(a.out.LeftMicros, left.Microseconds())
	}
	a.h.mu.Unlock()
	if a.out.End = a.view.Descriptor.End; next != 0 {
		a.out.Next = eval.LeaseAnchor(next)
	}
	return nil
}

func (a *request) keys() error {
	a.out.End = a.view.Descriptor.End
	var err error
	a.out.Keys, a.out.Next, err = a.l.cfg.Store.ClientLeaseKeys(a.h.id, a.q.KeysOf, a.q.From, leaseQueryIDs)
	return err
}
