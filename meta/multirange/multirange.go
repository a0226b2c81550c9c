package multirange

import (
	"bytes"
	"cmp"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// Kind is the type of a request.
type Kind uint8

// Request types.
const (
	// block writes to the range that contains Key, by its leader; retried like a read; answered with a Grant
	Block Kind = iota + 1
	// raise the Grant's range to Revision through its barrier, on the node that granted it; never retried
	BumpBlocked
	Release      // release the Grant's barrier; not answered
	BumpRevision // raise the range that contains Key to Revision, by an ordinary write
	// send Request to the range that contains Key; the error is *base.SeveralRanges if one range does not cover it
	ReadPart
	Pause // wait for the duration For
	// choose the revision for the span of Request by a transaction (txn.FixRevision); answered with Revision
	Lock
)

// Request is a request that the caller must send. Each is answered once, except Release.
type Request struct {
	Kind     Kind
	ID       raftgroup.BarrierID
	Key      []byte
	Grant    *Grant
	Revision int64
	Request  *pb.RangeRequest
	For      time.Duration
}

// Grant is a blocked range, and the node of its leader.
type Grant struct {
	Node       base.NodeID
	Descriptor *metapb.RangeDescriptor
	Revision   int64
	Locked     bool // the range has prepared a transaction, and is not blocked
	Repeated   bool // an earlier copy of the request was not answered, and may still arrive
}

// Response is the response to a Request.
type Response struct {
	Grant    *Grant
	Response *pb.RangeResponse
	Revision int64
	Err      error
}

// Find returns the cached descriptor of the range that contains a key, or nil. It may be stale.
type Find func(key []byte) *metapb.RangeDescriptor

// Read is a read over several ranges.
type Read struct {
	ks           base.KeyspaceID
	req          *pb.RangeRequest
	id           raftgroup.BarrierID
	tries        int
	failedRaises int // attempts that have failed after all barriers were granted
	phase        phase
	revisionOnly bool // only choose the revision, without reading

	pending      int      // number of unanswered requests
	failed       error    // first failure of this attempt
	grants       []*Grant // barriers granted in this attempt; they may have expired
	barrierCount int      // barriers requested in this attempt
	revision     int64

	parts             parts
	mustRaise, raised bool // the next part's range must be raised first, or has been
	resp              *pb.RangeResponse
	err               error
}

type phase uint8

const (
	starting phase = iota
	blocking
	raising
	pausing
	reading
	ended
)

// New returns a read of the requested keys. The ID must be unique among the reads of a node; it identifies the
// barriers.
func New(ks base.KeyspaceID, req *pb.RangeRequest, id raftgroup.BarrierID) *Read {
	if len(req.RangeEnd) == 0 { // a single key, whose range was on this node a moment ago: treat it as a span
		req = proto.CloneOf(req)
		req.RangeEnd = append(bytes.Clone(req.Key), 0)
	}
	r := &Read{ks: ks, req: req, id: id, phase: starting}
	if req.Revision > 0 {
		r.phase, r.revision = reading, req.Revision
		r.parts = newParts(req, req.Revision)
	}
	return r
}

// NewFix returns a read that only chooses the revision. The result is a response without keys, with the revision in its
// header. All later reads at that revision belong to one snapshot, so the data can be read in pages.
func NewFix(ks base.KeyspaceID, req *pb.RangeRequest, id raftgroup.BarrierID) *Read {
	req = proto.CloneOf(req)
	req.Revision = 0
	r := New(ks, req, id)
	r.revisionOnly = true
	return r
}

// Result returns the result once done is true.
func (r *Read) Result() (resp *pb.RangeResponse, err error, done bool) {
	return r.resp, r.err, r.phase == ended
}

// Next returns the requests to send now. It returns none while requests are unanswered.
func (r *Read) Next(find Find) []Request {
	if r.pending > 0 || r.phase == ended {
		return nil
	}
	var asks []Request
	switch r.phase {
	case starting, pausing:
		r.phase, r.grants, r.barrierCount, r.failed = blocking, nil, 0, nil
		r.id.Try++
		asks = r.block(find)
	case blocking:
		if asks = r.checkGrants(find); r.phase == ended { // too many ranges
			return slices.DeleteFunc(asks, func(a Request) bool { return a.Kind != Release })
		}
		if r.failed != nil {
			asks = r.retry()
		}
	case raising:
		if r.failed != nil {
			asks = r.retry()
			break
		}
		if r.revisionOnly {
			r.phase, r.resp = ended, &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: r.revision}}
			break
		}
		r.phase, r.grants, r.parts = reading, nil, newParts(r.req, r.revision)
		fallthrough
	case reading:
		asks = r.nextPart(find)
	}
	for _, a := range asks {
		if a.Kind != Release {
			r.pending++
		}
	}
	return asks
}

// Abandon ends a read whose caller is gone. It returns only Release requests.
func (r *Read) Abandon() []Request {
	r.phase = ended
	return r.release()
}

func (r *Read) release() (asks []Request) {
	for _, g := range r.grants {
		asks = append(asks, Request{Kind: Release, ID: r.id, Grant: g})
	}
	r.grants = nil
	return asks
}

// OnResponse handles the response to a request.
func (r *Read) OnResponse(a Request, x Response) {
	r.pending--
	if r.phase == ended {
		return
	}
	switch a.Kind {
	case Block:
		if x.Err == nil {
			r.addGrant(x.Grant)
		}
		r.fail(x.Err)
	case Lock:
		r.revision = x.Revision
		r.fail(x.Err)
	case BumpBlocked:
		r.fail(x.Err)
	case BumpRevision:
		if r.mustRaise, r.raised = false, true; x.Err != nil {
			r.end(nil, x.Err)
		}
	case ReadPart:
		r.onPart(&a, &x)
	}
}

func (r *Read) fail(err error) {
	if r.failed == nil {
		r.failed = err
	}
}

// addGrant records a grant. Requests for two keys may reach the same range if the cache was stale.
//
// All barriers of an attempt have one ID, so a raise passes any of them. The attempt fails if a range may hold one at
// another state than the recorded one.
func (r *Read) addGrant(g *Grant) {
	if g.Repeated {
		r.fail(errBarrierReplaced())
	}
	for _, o := range r.grants {
		if o.Node == g.Node && o.Descriptor.RangeId == g.Descriptor.RangeId {
			if o.Revision != g.Revision || o.Locked != g.Locked || !proto.Equal(o.Descriptor, g.Descriptor) {
				r.fail(errBarrierReplaced())
			}
			return
		}
	}
	r.grants = append(r.grants, g)
}

func errBarrierReplaced() error {
	return &base.Throttled{
		What:       "read of several ranges whose write barriers were interrupted",
		RetryAfter: base.ThrottleRetry,
	}
}

// block requests barriers for the known ranges of the span. If one is unknown, its grant shows where the next range
// begins.
func (r *Read) block(find Find) []Request {
	return r.blockSpan(r.req.Key, r.req.RangeEnd, find)
}

func (r *Read) blockSpan(key, end []byte, find Find) (asks []Request) {
	for {
		asks = append(asks, Request{Kind: Block, ID: r.id, Key: key})
		if r.barrierCount++; r.barrierCount > multiRangeRanges {
			r.fail(&base.Throttled{
				What:       "read of too many ranges at once (read them in parts)",
				RetryAfter: base.RetryMax,
			})
			r.end(nil, r.failed)
			return r.release()
		}
		d := find(key)
		if d == nil || reaches(d.End, end) {
			return asks
		}
		key = d.End
	}
}

// reaches reports whether the end key `have` is at or after `want`. An empty key or a zero byte is the end of the
// keyspace.
func reaches(have, want []byte) bool {
	return len(have) == 0 || !IsToEnd(want) && bytes.Compare(have, want) >= 0
}

// IsToEnd reports whether a request's range end is the end of the keyspace.
func IsToEnd(end []byte) bool { return len(end) == 1 && end[0] == 0 }

// checkGrants requests the missing barriers if the grants do not cover the span. Otherwise it continues with the
// raises.
func (r *Read) checkGrants(find Find) []Request {
	if r.failed != nil {
		return nil
	}
	if slices.ContainsFunc(r.grants, func(g *Grant) bool { return g.Locked }) {
		r.phase = raising
		return append(r.release(), Request{Kind: Lock, Request: r.req})
	}
	slices.SortFunc(r.grants, func(a, b *Grant) int {
		return cmp.Or(bytes.Compare(a.Descriptor.Start, b.Descriptor.Start),
			cmp.Compare(a.Descriptor.RangeId, b.Descriptor.RangeId))
	})
	var asks []Request
	key := r.req.Key
	for _, g := range r.grants {
		d := g.Descriptor
		if bytes.Compare(d.Start, key) > 0 && !desc.Contains(d, r.ks, key) {
			if asks = append(asks, r.blockSpan(key, d.Start, find)...); r.phase == ended {
				return asks
			}
			key = d.Start
		}
		if reaches(d.End, r.req.RangeEnd) {
			key = nil
			break
		}
		if bytes.Compare(d.End, key) > 0 {
			key = d.End
		}
	}
	if key != nil {
		asks = append(asks, r.blockSpan(key, r.req.RangeEnd, find)...)
	}
	if len(asks) > 0 {
		return asks
	}
	return r.raise()
}

// raise returns the requests that raise each range to the largest of their revisions.
func (r *Read) raise() (asks []Request) {
	r.phase, r.revision = raising, 0
	for _, g := range r.grants {
		r.revision = max(r.revision, g.Revision)
	}
	for _, g := range r.grants {
		asks = append(asks, Request{
			Kind:     BumpBlocked,
			ID:       r.id,
			Grant:    g,
			Key:      g.Descriptor.Start,
			Revision: r.revision,
		})
	}
	return asks
}

// retry releases the barriers and starts again after a pause, or ends the read with an error after too many attempts.
func (r *Read) retry() []Request {
	asks := r.release()
	if r.phase == raising {
		r.failedRaises++
	}
	var ambiguous *base.Ambiguous
	switch r.tries++; {
	case r.tries < multiRangeTries && r.phase == raising && r.failedRaises%raisesPerLock == 0:
		r.failed = nil
		return append(asks, Request{Kind: Lock, Request: r.req})
	case r.tries < multiRangeTries:
	case errors.As(r.failed, &ambiguous): // of a raise, which has no visible effect
		r.end(nil, &base.Throttled{
			What:       "read of several ranges during leader changes",
			RetryAfter: base.ThrottleRetry,
		})
		return asks
	default:
		r.end(nil, r.failed)
		return asks
	}
	r.phase = pausing
	return append(asks, Request{Kind: Pause, For: min(base.RetryMin<<min(r.tries-1, 8), base.RetryMax)})
}

func (r *Read) end(resp *pb.RangeResponse, err error) { r.phase, r.resp, r.err = ended, resp, err }

// Command returns the command that a BumpBlocked or BumpRevision proposes, with the given wall clock time. The revision
// of a BumpBlocked comes from another range, so it counts as reached even if this node's clock is behind. That of a
// BumpRevision comes from a client, and may be in the future.
func (a *Request) Command(nowMicros int64) *kvpb.Command {
	if a.Kind == BumpBlocked {
		nowMicros = max(nowMicros, a.Revision)
	}
	return &kvpb.Command{NowMicros: nowMicros, Body: &kvpb.Command_BumpRevision{
		BumpRevision: &kvpb.BumpRevision{Key: slices.Clone(a.Key), Revision: a.Revision},
	}}
}

// isEtcdError reports whether err is the given error of etcd.
func isEtcdError(err, etcd error) bool {
	return err != nil && rpctypes.ErrorDesc(err) == rpctypes.ErrorDesc(etcd)
}

// IsFutureRevision reports whether a read was rejected because the range has not reached the requested revision. In a
// sharded keyspace, another range may have.
func IsFutureRevision(err error) bool { return isEtcdError(err, rpctypes.ErrGRPCFutureRev) }
