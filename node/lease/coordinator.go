package lease

import (
	"bytes"
	"cmp"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/txn"
)

// A Coordinator manages a client lease that is anchored in one range and holds keys in others
// (docs/design/client-leases.md). The node that serves a client attaches the lease to another range when a write there
// needs it, and detaches the lease from all ranges when it ends. The stored state changes only by commands in the logs
// of these ranges. Each step may be repeated, and the leader of the anchor range continues a sequence that was
// interrupted.
//
// An Executor carries out the steps. In a node it uses the router. Tests wrap it, to act between two steps.

// Executor carries out the steps of a Coordinator.
type Executor interface {
	// Propose sends a command to the range that holds key, and returns its response.
	Propose(key []byte, cmd *kvpb.Command) (proto.Message, error)
	// Query sends a request to the leader of the range that holds key.
	Query(key []byte, q *kvpb.QueryLeasesRequest) (*kvpb.QueryLeasesResponse, error)
	// Revision returns a revision that the range had after the call began.
	Revision(key []byte) (int64, error)
	// Descriptor returns the range's descriptor, read from a replica and not from a cache.
	Descriptor(key []byte) (*metapb.RangeDescriptor, error)
	// DetachAll deletes the keys of a lease in all of its ranges, in one transaction (txn.Detach).
	DetachAll(*kvpb.LeaseRecord) (revision int64, err error)
	// Each calls do for 0 <= i < n, and waits for the calls. They may run in parallel, and so may their steps.
	Each(n int, do func(i int))
}

// Coordinator coordinates the leases of a keyspace.
type Coordinator struct {
	Keyspace base.KeyspaceID
	Executor
}

// Grant creates a lease. An ID that is taken is refused, as in etcd.
func (c Coordinator) Grant(id, ttl int64) (*kvpb.LeaseGrantResponse, error) {
	msg, err := c.Propose(eval.LeaseAnchor(id), &kvpb.Command{
		Body: &kvpb.Command_LeaseGrant{LeaseGrant: &kvpb.LeaseGrant{Id: id, Ttl: ttl}},
	})
	if err != nil {
		return nil, err
	}
	return msg.(*kvpb.LeaseGrantResponse), nil
}

// Revoke ends a lease and deletes its keys. It returns a revision that is not below that of the deletion. If
// writable is not nil and the lease has any other key, Revoke fails with etcd's error for a missing permission.
func (c Coordinator) Revoke(id int64, writable *kvpb.LeaseSpans) (revision int64, err error) {
	resp, err := c.beginRevoke(&kvpb.LeaseRevoke{Id: id, Writable: writable})
	if err != nil || resp.Ended {
		return resp.GetRevision(), err
	}
	if revision, err = c.End(resp); err != nil {
		return 0, &base.Ambiguous{Cause: err} // the lease is marked as ending, so its anchor range will end it
	}
	return revision, nil
}

// beginRevoke ends a lease, or marks it as ending. If the anchor range asks for it, beginRevoke first confines the
// lease to the writable keys in its other ranges.
func (c Coordinator) beginRevoke(req *kvpb.LeaseRevoke) (*kvpb.LeaseRevokeResponse, error) {
	for rounds := 0; ; rounds++ {
		resp, err := c.revoke(req)
		if err != nil || req.Writable == nil || resp.Ended || resp.Lease.Ending {
			return resp, err
		}
		if rounds == leaseConfineRounds {
			return nil, &base.Throttled{What: "revoking a lease that is being attached", RetryAfter: base.ThrottleRetry}
		}
		l := resp.Lease
		errs := make([]error, len(l.Spans))
		c.Each(len(errs), func(i int) { errs[i] = c.confine(l, l.Spans[i], req.Writable) })
		if err := cmp.Or(errs...); err != nil {
			return nil, err
		}
		req = &kvpb.LeaseRevoke{
			Id:              l.Id,
			GrantedRevision: l.GrantedRevision,
			Writable:        req.Writable,
			ConfinedVersion: l.ScopeVersion,
		}
	}
}

// confine confines a lease to the writable keys in every range of a span.
func (c Coordinator) confine(l *kvpb.LeaseRecord, span *kvpb.LeaseSpan, writable *kvpb.LeaseSpans) error {
	for key := span.Start; ; {
		msg, err := c.Propose(key, &kvpb.Command{Body: &kvpb.Command_LeaseConfine{LeaseConfine: &kvpb.LeaseConfine{
			Key: key, Id: l.Id, GrantedRevision: l.GrantedRevision, Writable: writable,
		}}})
		if err != nil {
			return err
		}
		key = msg.(*kvpb.LeaseConfineResponse).End
		if len(key) == 0 || len(span.End) > 0 && bytes.Compare(key, span.End) >= 0 {
			return nil
		}
	}
}

func (c Coordinator) revoke(req *kvpb.LeaseRevoke) (*kvpb.LeaseRevokeResponse, error) {
	msg, err := c.Propose(eval.LeaseAnchor(req.Id), &kvpb.Command{Body: &kvpb.Command_LeaseRevoke{LeaseRevoke: req}})
	if err != nil {
		return nil, err
	}
	return msg.(*kvpb.LeaseRevokeResponse), nil
}

// End completes the revocation of a lease that is marked as ending: it deletes the lease's keys, and then the lease. An
// ending lease cannot be attached to further ranges. However, if its anchor range splits meanwhile, the new range that
// does not get the lease record is added to the lease's spans, and End needs another round. If the lease no longer
// exists, another request has ended it.
func (c Coordinator) End(ending *kvpb.LeaseRevokeResponse) (revision int64, err error) {
	for {
		l := ending.Lease
		r, err := c.detachAll(l, ending.AnchorEmpty)
		if err != nil {
			return 0, err
		}
		revision = max(revision, r)
		// GrantedRevision is the lease's grant number: a counter that distinguishes leases with the same ID.
		resp, err := c.revoke(&kvpb.LeaseRevoke{Id: l.Id, GrantedRevision: l.GrantedRevision, Detached: l.Spans})
		switch {
		case IsNotFound(err):
			return revision, nil
		case err != nil:
			return 0, err
		}
		revision = max(revision, resp.Revision)
		if resp.Ended {
			return revision, nil
		}
		ending = resp
	}
}

// detachAll deletes the keys of a lease at one revision: by one command if they lie in one range, as they usually do,
// and otherwise by a transaction. If they lie in more ranges than a transaction may have, it deletes them range by
// range.
func (c Coordinator) detachAll(l *kvpb.LeaseRecord, anchorEmpty bool) (revision int64, err error) {
	if len(l.Spans) == 1 && anchorEmpty {
		resp, err := c.detachRange(l, l.Spans[0].Start, l.Spans[0])
		if _, several := errors.AsType[*base.SeveralRanges](err); !several {
			return resp.GetRevision(), err
		}
	}
	if revision, err = c.DetachAll(l); !errors.Is(err, txn.ErrTooManyRanges) {
		return revision, err
	}
	for _, span := range l.Spans {
		r, err := c.detach(l, span)
		if err != nil {
			return 0, err
		}
		revision = max(revision, r)
	}
	return revision, nil
}

func (c Coordinator) detachRange(
	l *kvpb.LeaseRecord, key []byte, within *kvpb.LeaseSpan,
) (*kvpb.LeaseDetachResponse, error) {
	msg, err := c.Propose(key, &kvpb.Command{Body: &kvpb.Command_LeaseDetach{LeaseDetach: &kvpb.LeaseDetach{
		Key: key, Id: l.Id, GrantedRevision: l.GrantedRevision, Within: within,
	}}})
	if err != nil {
		return nil, err
	}
	return msg.(*kvpb.LeaseDetachResponse), nil
}

// detach detaches a lease from every range of a span. Each response has the range's end key, because it may have been
// split since it was looked up.
func (c Coordinator) detach(l *kvpb.LeaseRecord, span *kvpb.LeaseSpan) (revision int64, err error) {
	for key := span.Start; ; {
		resp, err := c.detachRange(l, key, nil /* within */)
		if err != nil {
			return 0, err
		}
		revision, key = max(revision, resp.Revision), resp.Span.GetEnd()
		if len(key) == 0 || len(span.End) > 0 && bytes.Compare(key, span.End) >= 0 {
			return revision, nil
		}
	}
}

// WriteAttached attaches the leases of a write that its range refused, and proposes the write again. A range knows only
// the leases that are anchored in it or attached to it. The repetition is safe, because a refused write has no effect.
func (c Coordinator) WriteAttached(key []byte, cmd *kvpb.Command) (msg proto.Message, err error) {
	puts := leasedPuts(cmd)
	for tries, refusals := 0, 0; tries < leaseAttachTries; {
		anyExists, refused, err := c.attachAll(puts)
		if err != nil {
			return nil, err
		}
		if !anyExists {
			return nil, rpctypes.ErrGRPCLeaseNotFound
		}
		if msg, err = c.Propose(key, cmd); !IsNotFound(err) {
			return msg, err
		}
		if !refused {
			tries++
			continue
		}
		refusals++
		if refusals == leaseAttachRefusals {
			return nil, &base.Throttled{
				What:       "attaching a lease while other leases are being revoked",
				RetryAfter: base.ThrottleRetry,
			}
		}
	}
	return nil, rpctypes.ErrGRPCLeaseNotFound
}

// attachAll attaches the lease of each put to the range of its key, and reports whether any of the leases may exist. A
// missing lease is not an error, because a transaction may take the branch that does not use it. refused reports that a
// range refused to attach a lease, although the lease's anchor range had just confirmed it.
func (c Coordinator) attachAll(puts []*pb.PutRequest) (anyExists, refused bool, err error) {
	all, err := c.planAttachments(puts)
	if err != nil {
		return false, false, err
	}
	c.Each(len(all), func(i int) {
		a := &all[i]
		a.attached, a.err = c.attach(a.put.Key, a.put.Lease, a.target, a.observedRevision)
	})
	for _, a := range all {
		if a.err != nil && !IsNotFound(a.err) {
			return false, false, a.err
		}
		if a.err == nil {
			anyExists, refused = true, refused || !a.attached
		}
	}
	return anyExists, refused, nil
}

// attachment contains the arguments and the results of a call of attach.
type attachment struct {
	put              *pb.PutRequest
	target           *metapb.RangeDescriptor
	observedRevision int64
	attached         bool
	err              error
}

// planAttachments returns one attachment for each pair of a lease and a range. It reads each range once.
func (c Coordinator) planAttachments(puts []*pb.PutRequest) (all []attachment, err error) {
	for _, put := range puts {
		sameRange := func(a attachment) bool { return desc.Contains(a.target, c.Keyspace, put.Key) }
		if slices.ContainsFunc(all, func(a attachment) bool { return a.put.Lease == put.Lease && sameRange(a) }) {
			continue
		}
		next := attachment{put: put}
		if i := slices.IndexFunc(all, sameRange); i >= 0 {
			next.target, next.observedRevision = all[i].target, all[i].observedRevision
		} else {
			next.observedRevision, err = c.Revision(put.Key)
			if err == nil {
				next.target, err = c.Descriptor(put.Key)
			}
		}
		if err != nil {
			return nil, err
		}
		all = append(all, next)
	}
	return all, nil
}

// attach attaches a lease to r, the range of key. observedRevision is a revision of that range from before the call.
// It is unrelated to GrantedRevision, the lease's grant number.
func (c Coordinator) attach(
	key []byte, id int64, r *metapb.RangeDescriptor, observedRevision int64,
) (attached bool, err error) {
	if desc.Contains(r, c.Keyspace, eval.LeaseAnchor(id)) {
		return true, nil // the anchor range needs no attachment, and knows whether the lease exists
	}
	span := &kvpb.LeaseSpan{Start: r.Start, End: r.End}
	lease, err := c.addSpan(id, span)
	if err != nil {
		return false, err
	}
	// The range refuses the attachment if it may have detached this lease after observedRevision. The write then fails
	// again, and the next attempt learns from the anchor range whether the lease still exists.
	msg, err := c.Propose(key, &kvpb.Command{Body: &kvpb.Command_LeaseAttach{LeaseAttach: &kvpb.LeaseAttach{
		Key: key, Id: id, GrantedRevision: lease.GrantedRevision, ObservedRevision: observedRevision, Span: span,
	}}})
	if err != nil {
		return false, err
	}
	return msg.(*kvpb.LeaseAttachResponse).Attached, nil
}

// addSpan adds a span to the lease's record, which lists where the lease may have keys, and returns the record.
func (c Coordinator) addSpan(id int64, span *kvpb.LeaseSpan) (*kvpb.LeaseRecord, error) {
	cmd := &kvpb.Command{Body: &kvpb.Command_LeaseAddSpan{LeaseAddSpan: &kvpb.LeaseAddSpan{Id: id, Span: span}}}
	msg, err := c.Propose(eval.LeaseAnchor(id), cmd)
	if err != nil {
		return nil, err
	}
	return msg.(*kvpb.LeaseAddSpanResponse).Lease, nil
}

// TimeToLive returns how long a lease lasts if it is not kept alive; RemainingSeconds is -1 if it does not exist.
func (c Coordinator) TimeToLive(id int64) (*kvpb.QueryLeasesResponse, error) {
	return c.Query(eval.LeaseAnchor(id), &kvpb.QueryLeasesRequest{TimeToLive: id})
}

// Keys returns the keys that a lease holds, in order. The ranges are read one after another, not as one snapshot.
func (c Coordinator) Keys(l *kvpb.LeaseRecord) (keys [][]byte, err error) {
	anchor := eval.LeaseAnchor(l.Id)
	spans := append([]*kvpb.LeaseSpan{{Start: anchor, End: append(anchor[:len(anchor):len(anchor)], 0)}}, l.Spans...)
	seen := make(map[string]struct{}) // a range may overlap two of the spans
	collect := func(a *kvpb.QueryLeasesResponse) {
		for _, key := range a.Keys {
			if _, twice := seen[string(key)]; !twice {
				seen[string(key)] = struct{}{}
				keys = append(keys, key)
			}
		}
	}
	for _, span := range spans {
		if err := c.eachRange(span.Start, span.End, &kvpb.QueryLeasesRequest{KeysOf: l.Id}, collect); err != nil {
			return nil, err
		}
	}
	slices.SortFunc(keys, bytes.Compare)
	return keys, nil
}

// List returns all leases of the keyspace in the order of their expiry, as in etcd. Pages are read at slightly
// different times, so the order of leases from different pages is approximate.
func (c Coordinator) List() (ids []int64, revision int64, err error) {
	left := make(map[int64]int64)
	err = c.eachRange(nil, nil, &kvpb.QueryLeasesRequest{List: true}, func(a *kvpb.QueryLeasesResponse) {
		revision = max(revision, a.Revision)
		for i, id := range a.Leases {
			if _, twice := left[id]; !twice { // after a split or merge, two answers may overlap
				ids, left[id] = append(ids, id), 0
			}
			if i < len(a.LeftMicros) {
				left[id] = a.LeftMicros[i]
			}
		}
	})
	slices.SortStableFunc(ids, func(a, b int64) int { return cmp.Compare(left[a], left[b]) })
	return ids, revision, err
}

// eachRange asks the leaders of all ranges of a span in turn, page by page. Each answer has its range's end key, at
// which the next query starts.
func (c Coordinator) eachRange(
	start, end []byte, q *kvpb.QueryLeasesRequest, onPage func(*kvpb.QueryLeasesResponse),
) error {
	for q.Start = start; ; {
		a, err := c.Query(q.Start, proto.CloneOf(q))
		if err != nil {
			return err
		}
		onPage(a)
		q.From = a.Next
		if len(a.Next) > 0 {
			continue
		}
		q.Start = a.End
		if len(a.End) == 0 || len(end) > 0 && bytes.Compare(a.End, end) >= 0 {
			return nil
		}
	}
}

// IsNotFound reports whether a command was refused because a lease does not exist.
func IsNotFound(err error) bool {
	_, ambiguous := errors.AsType[*base.Ambiguous](err)
	return !ambiguous && errors.Is(err, rpctypes.ErrGRPCLeaseNotFound)
}

// leasedPuts returns the puts of a write that attach keys to leases.
func leasedPuts(cmd *kvpb.Command) (puts []*pb.PutRequest) {
	switch body := cmd.Body.(type) {
	case *kvpb.Command_Put:
		req := &pb.PutRequest{}
		if proto.Unmarshal(body.Put, req) == nil {
			puts = append(puts, req)
		}
	case *kvpb.Command_Txn:
		req := &pb.TxnRequest{}
		if proto.Unmarshal(body.Txn, req) == nil {
			puts = appendPuts(puts, req)
		}
	}
	return slices.DeleteFunc(puts, func(put *pb.PutRequest) bool { return put.GetLease() == 0 })
}

// appendPuts appends the puts of a transaction, including nested ones. It appends nil for each operation that is not a
// put.
func appendPuts(puts []*pb.PutRequest, t *pb.TxnRequest) []*pb.PutRequest {
	for _, op := range slices.Concat(t.GetSuccess(), t.GetFailure()) {
		puts = appendPuts(append(puts, op.GetRequestPut()), op.GetRequestTxn())
	}
	return puts
}
