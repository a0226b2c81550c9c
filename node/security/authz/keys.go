package authz

import (
	"context"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/internal/kvpb"
)

// footprint is what a request may touch, in any of its branches.
type footprint struct {
	read, write []span
	leases      []int64 // the leases that the request uses, renews or revokes, which affects all their keys
	unknown     bool    // the request has a part of an unknown type, and is refused
}

// Check checks the keys and leases of a request, and meters it. Admit does so for a unary call; a stream calls Check
// for each message.
func (p *Pass) Check(ctx context.Context, req any) error {
	if err := p.meterRequest(ctx, req); err != nil {
		return err
	}
	if p.Request == nil && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	d := p.latestDecision.Load()
	if p.Request == nil && p.login != nil {
		_, _ = p.guard.useToken(d.rules, p.Token) // a request on a stream extends the token, but does not need it
	}
	if p.needs != Keys || d.permissions&Root != 0 {
		return nil
	}
	var f footprint
	f.add(req)
	if f.unknown || d.permissions&Keys == 0 {
		return p.refuseKeys(req)
	}
	if s, ok := d.firstForbidden(&f); ok {
		if _, ok := req.(*pb.TxnRequest); ok {
			req = &pb.RangeRequest{Key: s.start, RangeEnd: s.end} // so that the audit log names the forbidden keys
		}
		return p.refuseKeys(req)
	}
	if len(d.read)+len(d.write) == 0 {
		return p.refuseKeys(req) // a user who may access no key may not grant leases either
	}
	if d.write.containsAll(allKeys) {
		return nil
	}
	_, revokes := req.(*pb.LeaseRevokeRequest) // a revocation deletes keys, so it never uses a cached check
	for _, id := range f.leases {
		lease := userLease{d.user, id}
		if id == 0 || !revokes && d.rules.leases.has(lease) {
			continue
		}
		keys, exists, err := p.Keyspaces.LeaseKeys(ctx, p.Keyspace, id)
		switch {
		case err != nil:
			return err
		case !d.write.containsKeys(keys):
			return p.refuseKeys(req)
		case exists:
			d.rules.leases.add(lease)
		}
	}
	return nil
}

// Writable returns the keys that the caller may write, or nil if it may write all. A revoke needs them, because a lease
// can get further keys after Check.
func (p *Pass) Writable() *kvpb.LeaseSpans {
	d := p.latestDecision.Load()
	if d.permissions&Root != 0 || d.write.containsAll(allKeys) {
		return nil
	}
	writable := &kvpb.LeaseSpans{}
	for _, s := range d.write {
		writable.Spans = append(writable.Spans, &kvpb.LeaseSpan{Start: s.start, End: s.end})
	}
	return writable
}

// firstForbidden returns a span of a footprint that the caller may not read or write, if there is one.
func (a *access) firstForbidden(f *footprint) (span, bool) {
	for _, s := range f.read {
		if !a.read.contains(s) {
			return s, true
		}
	}
	for _, s := range f.write {
		if !a.write.contains(s) {
			return s, true
		}
	}
	return span{}, false
}

// refuseKeys records that a request, which may be a message of a stream, is not permitted, and returns the error.
func (p *Pass) refuseKeys(req any) error {
	p.guard.audit.recordRefusal(p, req, rpctypes.ErrGRPCPermissionDenied)
	return rpctypes.ErrGRPCPermissionDenied
}

// CheckResponse checks and meters the response of a unary call before it is sent. Responses about leases need this
// check, because the request does not name their keys.
//
// From a list of leases, CheckResponse removes each lease with a key that the caller may not read, whereas etcd refuses
// the whole list. It also removes the leases without keys, because any user who knows the id of such a lease can revoke
// it.
func (p *Pass) CheckResponse(ctx context.Context, resp any) error {
	p.meterResponse(resp)
	readable := p.latestDecision.Load().read
	switch r := resp.(type) {
	case *pb.LeaseTimeToLiveResponse:
		if !readable.containsKeys(r.Keys) {
			return p.refuse(rpctypes.ErrGRPCPermissionDenied)
		}
	case *pb.LeaseLeasesResponse:
		if readable.containsAll(allKeys) {
			return nil
		}
		visible := r.Leases[:0]
		for _, l := range r.Leases {
			keys, _, err := p.Keyspaces.LeaseKeys(ctx, p.Keyspace, l.ID)
			if err != nil {
				return err
			}
			if len(keys) > 0 && readable.containsKeys(keys) {
				visible = append(visible, l)
			}
		}
		r.Leases = visible
	}
	return nil
}

func (f *footprint) add(req any) {
	switch r := req.(type) {
	case *pb.RangeRequest:
		f.read = append(f.read, spanOf(r.GetKey(), r.GetRangeEnd()))
	case *pb.PutRequest:
		f.addWrite(spanOf(r.GetKey(), nil), r.GetPrevKv())
		f.leases = append(f.leases, r.GetLease())
	case *pb.DeleteRangeRequest:
		f.addWrite(spanOf(r.GetKey(), r.GetRangeEnd()), r.GetPrevKv())
	case *pb.TxnRequest:
		f.addTxn(r)
	case *pb.WatchRequest:
		if c := r.GetCreateRequest(); c != nil {
			f.read = append(f.read, spanOf(c.Key, c.RangeEnd))
		}
	case *pb.LeaseRevokeRequest:
		f.leases = append(f.leases, r.ID)
	case *pb.LeaseKeepAliveRequest:
		f.leases = append(f.leases, r.ID)
	case *pb.LeaseGrantRequest, *pb.LeaseTimeToLiveRequest, *pb.LeaseLeasesRequest: // see CheckResponse
	case *lockpb.LockRequest:
		f.addWrite(lockQueueSpan(r.Name), true /* reads */)
		f.leases = append(f.leases, r.Lease)
	case *lockpb.UnlockRequest:
		f.addWrite(spanOf(r.Key, nil), false /* reads */)
	case *electionpb.CampaignRequest:
		f.addWrite(lockQueueSpan(r.Name), true /* reads */)
		f.leases = append(f.leases, r.Lease)
	case *electionpb.ProclaimRequest:
		f.addWrite(spanOf(r.Leader.GetKey(), nil), true /* reads */)
		f.leases = append(f.leases, r.Leader.GetLease())
	case *electionpb.ResignRequest:
		f.addWrite(spanOf(r.Leader.GetKey(), nil), true /* reads */)
	case *electionpb.LeaderRequest:
		f.read = append(f.read, lockQueueSpan(r.Name))
	default:
		f.unknown = true
	}
}

func (f *footprint) addWrite(s span, reads bool) {
	f.write = append(f.write, s)
	if reads {
		f.read = append(f.read, s)
	}
}

func (f *footprint) addTxn(txn *pb.TxnRequest) {
	for _, c := range txn.GetCompare() {
		f.read = append(f.read, spanOf(c.GetKey(), c.GetRangeEnd()))
	}
	for _, op := range slices.Concat(txn.GetSuccess(), txn.GetFailure()) {
		switch op := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			f.add(op.RequestRange)
		case *pb.RequestOp_RequestPut:
			f.add(op.RequestPut)
		case *pb.RequestOp_RequestDeleteRange:
			f.add(op.RequestDeleteRange)
		case *pb.RequestOp_RequestTxn:
			f.add(op.RequestTxn)
		default:
			f.unknown = true
		}
	}
}

// lockQueueSpan returns the keys of a lock or an election: those with the prefix name/.
func lockQueueSpan(name []byte) span {
	return span{append(slices.Clip(name), '/'), append(slices.Clip(name), '/'+1)}
}

// checkedLeases caches the finding that a user may write all keys of a lease. An entry lasts for leaseCheckTTL. The
// zero value is empty.
type checkedLeases struct {
	mu        sync.Mutex
	checkedAt map[userLease]time.Time
}

type userLease struct {
	user *user
	id   int64
}

func (c *checkedLeases) has(l userLease) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	at, ok := c.checkedAt[l]
	return ok && time.Since(at) < leaseCheckTTL
}

func (c *checkedLeases) add(l userLease) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.checkedAt == nil || len(c.checkedAt) >= rememberedLeases {
		c.checkedAt = make(map[userLease]time.Time)
	}
	c.checkedAt[l] = time.Now()
}
