package store

import (
	"cmp"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
)

// Read evaluates a RangeRequest, PageRequest or read-only TxnRequest on the current state of the local replica and
// stores the response in out. For a linearizable read, call ReadIndex first. After an *apply.Locked, call AwaitUnlocked
// and read again.
//
// The engine is read without a lock while entries are applied. Read takes the view first and reads at its revision, so
// it does not see concurrent writes, which have higher revisions. A concurrent compaction can remove versions that the
// read needs. So Read checks the compaction mark afterwards, and retries if the mark has moved. It also retries if the
// replica was removed or replaced by a snapshot, or if the range's span changed: another range may compact keys that
// left the span.
func (s *Store) Read(id base.RangeID, req, out proto.Message) error {
	return s.ReadCharged(id, req, out, nil /* account */)
}

// ReadCharged is like Read, and charges the response to an account, which may be nil. Reads of Cairn's own keyspaces
// are free, so that they never wait for clients.
func (s *Store) ReadCharged(id base.RangeID, req, out proto.Message, account *memory.Account) error {
	for {
		r, view, err := s.beginRead(id)
		if err != nil {
			return err
		}
		var meter eval.Meter
		var usedBefore int64
		if account != nil && base.KeyspaceID(view.Descriptor.KeyspaceId) >= base.KeyspaceDefault {
			meter, usedBefore = account, account.Used()
		}
		err = s.evaluate(r, view, req, out, meter)
		if assert.Expensive && err == nil {
			readTallies{store: s, replica: r, view: view}.check(req)
		}
		valid, engineErr := s.validateRead(id, r, view)
		if valid && err == nil {
			s.countRead(id, r, req, out)
			return nil
		}
		if meter != nil {
			account.Rewind(usedBefore)
		}
		if valid || engineErr != nil {
			return cmp.Or(engineErr, err)
		}
	}
}

// beginRead returns a replica and the view at which to read it. It waits while a snapshot of the range is ingested.
func (s *Store) beginRead(id base.RangeID) (*replica, *apply.View, error) {
	if err := s.quarantine.check(id); err != nil {
		return nil, nil, err
	}
	for r := s.replica(id); r != nil; r = s.replica(id) {
		replaced := r.replacing.Load()
		if replaced == nil {
			if view := s.viewOf(id, r); view != nil {
				return r, view, nil
			}
			break
		}
		select {
		case <-*replaced:
		case <-s.stopped:
		}
		if s.replica(id) == r { // the store has stopped, possibly because the installation failed
			return nil, nil, base.ErrStopped
		}
	}
	return nil, nil, &base.RangeMoved{Range: id}
}

// validateRead reports whether all data of the view has stayed in the engine since beginRead returned the view. After
// an error of the engine, the read must not be repeated, because that might never end.
func (s *Store) validateRead(id base.RangeID, r *replica, view *apply.View) (valid bool, _ error) {
	if r.replacing.Load() != nil || s.replica(id) != r {
		return false, nil
	}
	current, err := s.loadView(id, r)
	if current == nil {
		return false, err
	}
	sameHistory := current.Counters.Compacted == view.Counters.Compacted
	return sameHistory && desc.SameSpan(current.Descriptor, view.Descriptor), nil
}

// readIsValid is validateRead for a caller that only wants to cache its result.
func (s *Store) readIsValid(id base.RangeID, r *replica, view *apply.View) bool {
	valid, _ := s.validateRead(id, r, view)
	return valid
}

func (s *Store) evaluate(r *replica, view *apply.View, req, out proto.Message, meter eval.Meter) error {
	if rangeReq, ok := req.(*pb.RangeRequest); desc.IsFrozen(view.Descriptor) && !(ok && rangeReq.Serializable) {
		// A merge may complete at any moment, and the keys then get writes in another range.
		return desc.FrozenError(view.Descriptor)
	}
	env := view.Env()
	env.Meter = meter
	if rangeReq, ok := req.(*pb.RangeRequest); !ok || len(rangeReq.RangeEnd) > 0 { // a get saves the allocation
		env.Tallies = readTallies{store: s, replica: r, view: view}
	}
	switch req := req.(type) {
	case *pb.RangeRequest:
		resp, err := eval.Range(s.eng, env, req)
		if err != nil {
			return convertEvalError(view, env.Blocker, err)
		}
		copyRangeResponse(out.(*pb.RangeResponse), resp)
		return nil
	case *kvpb.PageRequest:
		page := &pb.RangeRequest{}
		if err := proto.Unmarshal(req.Range, page); err != nil {
			return status.Error(codes.InvalidArgument, "invalid page request: "+err.Error())
		}
		var resp *pb.RangeResponse
		var err error
		if req.RevisionOnly {
			resp, err = eval.RevisionOf(env, page)
		} else {
			maxBytes := int(min(req.MostBytes, uint64(PageBytes)))
			resp, err = eval.Page(s.eng, env, page, maxBytes)
		}
		if err != nil {
			return convertEvalError(view, env.Blocker, err)
		}
		copyRangeResponse(out.(*pb.RangeResponse), resp)
		return nil
	case *pb.TxnRequest:
		resp, err := eval.ReadTxn(s.eng, env, req)
		if err != nil {
			return convertEvalError(view, env.Blocker, err)
		}
		o := out.(*pb.TxnResponse)
		o.Header, o.Succeeded, o.Responses = resp.Header, resp.Succeeded, resp.Responses
		return nil
	}
	return fmt.Errorf("%T is not a read", req)
}

func copyRangeResponse(out, resp *pb.RangeResponse) {
	out.Header, out.Kvs, out.More, out.Count = resp.Header, resp.Kvs, resp.More, resp.Count
}

// convertEvalError converts an evaluation error into one that the caller can act on.
func convertEvalError(view *apply.View, blocker *kvpb.TxnIntent, err error) error {
	if err == eval.ErrOutOfSpan {
		return &base.RangeMoved{
			Range:       base.RangeID(view.Descriptor.RangeId),
			Descriptors: []*metapb.RangeDescriptor{view.Descriptor},
		}
	}
	if err == eval.ErrLocked {
		return &apply.Locked{Range: base.RangeID(view.Descriptor.RangeId), By: blocker.Prepare.Id}
	}
	return err
}
