package txn

import (
	"bytes"
	"cmp"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// ReadRequestKind is the type of a request.
type ReadRequestKind uint8

// Request types.
const (
	// Block asks the leader of the range that contains Key for a write barrier. It is retried like a read, and answered
	// with a Grant.
	Block ReadRequestKind = iota + 1
	// BumpBlocked raises the Grant's range to Revision through its barrier. It is sent to the node that granted the
	// barrier, and is never retried.
	BumpBlocked
	// Release releases the Grant's barrier. It has no response.
	Release
	// BumpRevision raises the range that contains Key to Revision, by an ordinary write.
	BumpRevision
	// ReadPart sends Request to the range that contains Key. It fails with *base.SeveralRanges if that range does not
	// cover the request's span.
	ReadPart
	// Pause waits for the duration For.
	Pause
	// Lock chooses the revision for the span of Request with a transaction (FixRevision). It is answered with
	// Revision.
	Lock
)

// ReadRequest is a request that the caller must send. Each is answered once, except Release.
type ReadRequest struct {
	Kind     ReadRequestKind
	ID       raftgroup.BarrierID
	Key      []byte
	Grant    *BarrierGrant
	Revision int64
	Request  *pb.RangeRequest
	For      time.Duration
}

// BarrierGrant is a blocked range, and the node of its leader.
type BarrierGrant struct {
	Node       base.NodeID
	Descriptor *metapb.RangeDescriptor
	Revision   int64
	Locked     bool // the range has prepared a transaction, and is not blocked
	Repeated   bool // an earlier copy of the request was not answered, and may still arrive
}

// ReadResponse is the response to a ReadRequest.
type ReadResponse struct {
	Grant    *BarrierGrant
	Response *pb.RangeResponse
	Revision int64
	Err      error
}

// FindRanges returns the cached descriptor of the range that contains a key, or nil. It may be stale.
type FindRanges func(key []byte) *metapb.RangeDescriptor

// Read is a read over several ranges.
type Read struct {
	keyspace     base.KeyspaceID
	req          *pb.RangeRequest
	id           raftgroup.BarrierID
	tries        int
	failedRaises int // attempts that have failed after all barriers were granted
	phase        readPhase
	revisionOnly bool // only choose the revision, without reading

	pending      int             // number of unanswered requests
	attemptErr   error           // first failure of this attempt
	grants       []*BarrierGrant // barriers granted in this attempt; they may have expired
	barrierCount int             // barriers requested in this attempt
	revision     int64

	parts     parts
	mustRaise bool // the next part's range must be raised before it is read
	raised    bool // the next part's range has been raised
	resp      *pb.RangeResponse
	err       error
}

type readPhase uint8

const (
	starting readPhase = iota
	blocking
	raising
	pausing
	reading
	ended
)

// NewRead returns a read of the requested keys. The ID must be unique among the reads of a node; it identifies the
// barriers.
func NewRead(ks base.KeyspaceID, req *pb.RangeRequest, id raftgroup.BarrierID) *Read {
	if len(req.RangeEnd) == 0 { // treat a single key as a span
		req = proto.CloneOf(req)
		req.RangeEnd = append(bytes.Clone(req.Key), 0)
	}
	r := &Read{keyspace: ks, req: req, id: id, phase: starting}
	if req.Revision > 0 {
		r.phase, r.revision = reading, req.Revision
		r.parts = newParts(req, req.Revision)
	}
	return r
}

// NewRevisionRead returns a read that only chooses the revision. The result is a response without keys, with the
// revision in its header. All later reads at that revision belong to one snapshot, so the data can be read in pages.
func NewRevisionRead(ks base.KeyspaceID, req *pb.RangeRequest, id raftgroup.BarrierID) *Read {
	req = proto.CloneOf(req)
	req.Revision = 0
	r := NewRead(ks, req, id)
	r.revisionOnly = true
	return r
}

// Result returns the result once done is true.
func (r *Read) Result() (resp *pb.RangeResponse, err error, done bool) {
	return r.resp, r.err, r.phase == ended
}

// Next returns the requests to send now. It returns none while requests are unanswered.
func (r *Read) Next(find FindRanges) []ReadRequest {
	if r.pending > 0 || r.phase == ended {
		return nil
	}
	var requests []ReadRequest
	switch r.phase {
	case starting, pausing:
		r.phase, r.grants, r.barrierCount, r.attemptErr = blocking, nil, 0, nil
		r.id.Try++
		requests = r.block(find)
	case blocking:
		requests = r.blockGapsOrRaise(find)
		if r.phase == ended { // too many ranges
			return slices.DeleteFunc(requests, func(a ReadRequest) bool { return a.Kind != Release })
		}
		if r.attemptErr != nil {
			requests = r.retry()
		}
	case raising:
		if r.attemptErr != nil {
			requests = r.retry()
			break
		}
		if r.revisionOnly {
			r.phase, r.resp = ended, &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: r.revision}}
			break
		}
		r.phase, r.grants, r.parts = reading, nil, newParts(r.req, r.revision)
		fallthrough
	case reading:
		requests = r.nextPart(find)
	}
	for _, a := range requests {
		if a.Kind != Release {
			r.pending++
		}
	}
	return requests
}

// Abandon ends a read whose caller is gone. It returns only Release requests.
func (r *Read) Abandon() []ReadRequest {
	r.phase = ended
	return r.release()
}

func (r *Read) release() (requests []ReadRequest) {
	for _, g := range r.grants {
		requests = append(requests, ReadRequest{Kind: Release, ID: r.id, Grant: g})
	}
	r.grants = nil
	return requests
}

// OnResponse handles the response to a request.
func (r *Read) OnResponse(req ReadRequest, result ReadResponse) {
	r.pending--
	if r.phase == ended {
		return
	}
	switch req.Kind {
	case Block:
		if result.Err == nil {
			r.addGrant(result.Grant)
		}
		r.failAttempt(result.Err)
	case Lock:
		r.revision = result.Revision
		r.failAttempt(result.Err)
	case BumpBlocked:
		r.failAttempt(result.Err)
	case BumpRevision:
		r.mustRaise, r.raised = false, true
		if result.Err != nil {
			r.end(nil, result.Err)
		}
	case ReadPart:
		r.onPart(&req, &result)
	}
}

func (r *Read) failAttempt(err error) {
	if r.attemptErr == nil {
		r.attemptErr = err
	}
}

// addGrant records a grant. Requests for two keys may reach the same range if the cache was stale.
//
// All barriers of an attempt share one ID, so a range cannot tell for which grant a raise is meant. The attempt
// therefore fails if a range may have granted a second barrier at a different state than the recorded grant.
func (r *Read) addGrant(g *BarrierGrant) {
	if g.Repeated {
		r.failAttempt(errBarrierReplaced())
	}
	for _, o := range r.grants {
		if o.Node == g.Node && o.Descriptor.RangeId == g.Descriptor.RangeId {
			if o.Revision != g.Revision || o.Locked != g.Locked || !proto.Equal(o.Descriptor, g.Descriptor) {
				r.failAttempt(errBarrierReplaced())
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

// block requests barriers for the cached ranges of the span, up to the first key that is not cached. The grant for that
// key shows where the next range begins.
func (r *Read) block(find FindRanges) []ReadRequest {
	return r.blockSpan(r.req.Key, r.req.RangeEnd, find)
}

func (r *Read) blockSpan(key, end []byte, find FindRanges) (requests []ReadRequest) {
	for {
		requests = append(requests, ReadRequest{Kind: Block, ID: r.id, Key: key})
		r.barrierCount++
		if r.barrierCount > maxReadRanges {
			r.failAttempt(&base.Throttled{
				What:       "read of too many ranges at once (read them in parts)",
				RetryAfter: base.RetryMax,
			})
			r.end(nil, r.attemptErr)
			return r.release()
		}
		d := find(key)
		if d == nil || reaches(d.End, end) {
			return requests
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

// blockGapsOrRaise requests the missing barriers if the grants do not cover the span. Otherwise it continues with the
// raises.
func (r *Read) blockGapsOrRaise(find FindRanges) []ReadRequest {
	if r.attemptErr != nil {
		return nil
	}
	if slices.ContainsFunc(r.grants, func(g *BarrierGrant) bool { return g.Locked }) {
		r.phase = raising
		return append(r.release(), ReadRequest{Kind: Lock, Request: r.req})
	}
	slices.SortFunc(r.grants, func(a, b *BarrierGrant) int {
		return cmp.Or(bytes.Compare(a.Descriptor.Start, b.Descriptor.Start),
			cmp.Compare(a.Descriptor.RangeId, b.Descriptor.RangeId))
	})
	var requests []ReadRequest
	key := r.req.Key
	for _, g := range r.grants {
		d := g.Descriptor
		if bytes.Compare(d.Start, key) > 0 && !desc.Contains(d, r.keyspace, key) {
			requests = append(requests, r.blockSpan(key, d.Start, find)...)
			if r.phase == ended {
				return requests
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
		requests = append(requests, r.blockSpan(key, r.req.RangeEnd, find)...)
	}
	if len(requests) > 0 {
		return requests
	}
	return r.raise()
}

// raise returns the requests that raise each range to the largest of their revisions.
func (r *Read) raise() (requests []ReadRequest) {
	r.phase, r.revision = raising, 0
	for _, g := range r.grants {
		r.revision = max(r.revision, g.Revision)
	}
	for _, g := range r.grants {
		requests = append(requests, ReadRequest{
			Kind:     BumpBlocked,
			ID:       r.id,
			Grant:    g,
			Key:      g.Descriptor.Start,
			Revision: r.revision,
		})
	}
	return requests
}

// retry releases the barriers and starts again after a pause, or ends the read with an error after too many attempts.
func (r *Read) retry() []ReadRequest {
	requests := r.release()
	if r.phase == raising {
		r.failedRaises++
	}
	var ambiguous *base.Ambiguous
	r.tries++
	switch {
	case r.tries < maxReadAttempts && r.phase == raising && r.failedRaises%failedRaisesBeforeLock == 0:
		r.attemptErr = nil
		return append(requests, ReadRequest{Kind: Lock, Request: r.req})
	case r.tries < maxReadAttempts:
	case errors.As(r.attemptErr, &ambiguous): // only a raise is ambiguous, and a client cannot see its effect
		r.end(nil, &base.Throttled{
			What:       "read of several ranges during leader changes",
			RetryAfter: base.ThrottleRetry,
		})
		return requests
	default:
		r.end(nil, r.attemptErr)
		return requests
	}
	r.phase = pausing
	return append(requests, ReadRequest{Kind: Pause, For: base.RetryBackoff.After(r.tries)})
}

func (r *Read) end(resp *pb.RangeResponse, err error) { r.phase, r.resp, r.err = ended, resp, err }

// Command returns the command that a BumpBlocked or BumpRevision proposes, with the given wall clock time. A range
// refuses a revision that is ahead of that time. This check is meant for BumpRevision, whose revision comes from a
// client. The revision of a BumpBlocked comes from another range, so the time is advanced to it if this node's clock is
// behind.
func (a *ReadRequest) Command(nowMicros int64) *kvpb.Command {
	if a.Kind == BumpBlocked {
		nowMicros = max(nowMicros, a.Revision)
	}
	return &kvpb.Command{NowMicros: nowMicros, Body: &kvpb.Command_BumpRevision{
		BumpRevision: &kvpb.BumpRevision{Key: slices.Clone(a.Key), Revision: a.Revision},
	}}
}

// IsFutureRevision reports whether a read was rejected because the range has not reached the requested revision. In a
// sharded keyspace, the revision may still be valid, because another range may have reached it.
func IsFutureRevision(err error) bool { return errors.Is(err, rpctypes.ErrGRPCFutureRev) }
