package txn

import (
	"slices"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
)

// finish joins the responses of the ranges. As in etcd, operations before the first write have the previous revision in
// their headers.
func (p *program) finish(revision int64, parts []*kvpb.TxnPrepare, resolved []*kvpb.TxnResolveResponse) error {
	pieces := make([][]*pb.ResponseOp, len(p.chosen))
	for k, r := range resolved {
		if !r.Resolved &&
			slices.ContainsFunc(p.chosen, func(op *pb.RequestOp) bool { return needsResponse(parts[k], op) }) {
			return errResponseLost
		}
		resp := &pb.TxnResponse{}
		if err := proto.Unmarshal(r.Responses, resp); err != nil {
			return err
		}
		for i, piece := range resp.Responses {
			pieces[i] = append(pieces[i], piece)
		}
	}
	var headers []*pb.ResponseHeader
	unwritten := 0 // operations before the first write, if there is one
	for i, op := range slices.Backward(p.chosen) {
		header := &pb.ResponseHeader{Revision: revision}
		headers = append(headers, header)
		if mergeAnswers(p.answers[i], op, pieces[i], header) {
			unwritten = i
		}
	}
	for _, h := range headers[len(headers)-unwritten:] {
		h.Revision--
	}
	p.response.Header.Revision = revision
	return nil
}

// needsResponse reports whether the coordinator needs the response of c's range to answer op.
func needsResponse(c *kvpb.TxnPrepare, op *pb.RequestOp) bool {
	key, end := keysOf(op)
	key, _ = clip(c, key, end)
	return key != nil && (op.GetRequestPut() == nil || op.GetRequestPut().PrevKv)
}

// mergeAnswers sets the answer to an operation from the answers of all ranges, in key order. It reports whether the
// operation wrote anything.
func mergeAnswers(
	answer *pb.ResponseOp, op *pb.RequestOp, pieces []*pb.ResponseOp, header *pb.ResponseHeader,
) (wrote bool) {
	switch req := op.Request.(type) {
	case *pb.RequestOp_RequestRange:
		all := &pb.RangeResponse{Header: header}
		for _, piece := range pieces {
			r := piece.GetResponseRange()
			all.Kvs = append(all.Kvs, r.GetKvs()...)
			all.Count += r.GetCount()
			all.More = all.More || r.GetMore()
		}
		eval.SortAndLimit(req.RequestRange, all)
		answer.Response = &pb.ResponseOp_ResponseRange{ResponseRange: all}
		return false
	case *pb.RequestOp_RequestDeleteRange:
		all := &pb.DeleteRangeResponse{Header: header}
		for _, piece := range pieces {
			r := piece.GetResponseDeleteRange()
			all.PrevKvs, all.Deleted = append(all.PrevKvs, r.GetPrevKvs()...), all.Deleted+r.GetDeleted()
		}
		answer.Response = &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: all}
		return all.Deleted > 0
	}
	put := &pb.PutResponse{Header: header}
	for _, piece := range pieces {
		if r := piece.GetResponsePut(); r != nil {
			put.PrevKv = r.PrevKv
		}
	}
	answer.Response = &pb.ResponseOp_ResponsePut{ResponsePut: put}
	return true
}
