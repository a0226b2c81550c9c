package load

import (
	"bytes"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
)

// Span holds the keys of a request in etcd's form: End is exclusive, empty for the single key Start, or one zero byte
// for all keys from Start on.
type Span struct {
	Start, End []byte
	// KeepTogether means that the keys should stay in one range. After a split between them, the request would need
	// two-phase commit.
	KeepTogether bool
}

func (s Span) isOpenEnded() bool { return len(s.End) == 1 && s.End[0] == 0 }

// hasEndKey reports whether End is a key.
func (s Span) hasEndKey() bool { return len(s.End) > 0 && !s.isOpenEnded() }

type side int

const (
	left side = iota
	right
	across
)

// side returns on which side of a split at key the span lies.
func (s Span) side(key []byte) side {
	switch {
	case bytes.Compare(s.Start, key) >= 0:
		return right
	case s.isOpenEnded() || len(s.End) > 0 && bytes.Compare(s.End, key) > 0:
		return across
	}
	return left
}

// union returns the smallest span that contains both. A nil Start means an empty span.
func (s Span) union(o Span) Span {
	if s.Start == nil {
		return o
	}
	if o.Start == nil {
		return s
	}
	h := Span{Start: s.Start, End: s.endKey(), KeepTogether: s.KeepTogether || o.KeepTogether}
	if bytes.Equal(s.Start, o.Start) && len(s.End) == 0 && len(o.End) == 0 {
		return s
	}
	if bytes.Compare(o.Start, h.Start) < 0 {
		h.Start = o.Start
	}
	if end := o.endKey(); !s.isOpenEnded() && (o.isOpenEnded() || bytes.Compare(end, h.End) > 0) {
		h.End = end
	}
	return h
}

// endKey returns the exclusive end, also for a single key.
func (s Span) endKey() []byte {
	if len(s.End) > 0 {
		return s.End
	}
	return append(slices.Clone(s.Start), 0)
}

// OfRead returns the keys that a read touched. If the read reached its limit, the span ends after the last returned
// key. OfRead returns false for messages other than reads.
func OfRead(req, resp proto.Message) (Span, bool) {
	switch req := req.(type) {
	case *pb.RangeRequest:
		s := Span{Start: req.Key, End: req.RangeEnd}
		if r, ok := resp.(*pb.RangeResponse); ok && r.More && len(r.Kvs) > 0 && eval.InKeyOrder(req) {
			s.End = Span{Start: r.Kvs[len(r.Kvs)-1].Key}.endKey()
		}
		return s, true
	case *pb.TxnRequest:
		s := ofTxn(req)
		s.KeepTogether = true
		return s, s.Start != nil
	}
	return Span{}, false
}

// OfCommand returns the keys of a client's write. It returns false for other commands, or invalid ones.
func OfCommand(data []byte) (Span, bool) {
	cmd := &kvpb.Command{}
	if proto.Unmarshal(data, cmd) != nil {
		return Span{}, false
	}
	switch body := cmd.Body.(type) {
	case *kvpb.Command_Put:
		req := &pb.PutRequest{}
		err := proto.Unmarshal(body.Put, req)
		return Span{Start: req.Key}, err == nil
	case *kvpb.Command_DeleteRange:
		req := &pb.DeleteRangeRequest{}
		err := proto.Unmarshal(body.DeleteRange, req)
		return Span{Start: req.Key, End: req.RangeEnd, KeepTogether: true}, err == nil
	case *kvpb.Command_Txn:
		req := &pb.TxnRequest{}
		err := proto.Unmarshal(body.Txn, req)
		s := ofTxn(req)
		s.KeepTogether = true
		return s, err == nil && s.Start != nil
	}
	return Span{}, false
}

// ofTxn returns the span from the first to the last key of a transaction, in both branches.
func ofTxn(txn *pb.TxnRequest) (s Span) {
	for _, c := range txn.GetCompare() {
		s = s.union(Span{Start: c.GetKey(), End: c.GetRangeEnd()})
	}
	for _, ops := range [][]*pb.RequestOp{txn.GetSuccess(), txn.GetFailure()} {
		for _, op := range ops {
			switch r := op.GetRequest().(type) {
			case *pb.RequestOp_RequestRange:
				s = s.union(Span{Start: r.RequestRange.GetKey(), End: r.RequestRange.GetRangeEnd()})
			case *pb.RequestOp_RequestPut:
				s = s.union(Span{Start: r.RequestPut.GetKey()})
			case *pb.RequestOp_RequestDeleteRange:
				s = s.union(Span{Start: r.RequestDeleteRange.GetKey(), End: r.RequestDeleteRange.GetRangeEnd()})
			case *pb.RequestOp_RequestTxn:
				s = s.union(ofTxn(r.RequestTxn))
			}
		}
	}
	return s
}
