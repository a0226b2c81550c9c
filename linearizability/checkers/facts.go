package checkers

import (
	"bytes"
	"cmp"
	"slices"
	"sort"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/mvccpb"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/linearizability"
)

// facts is what a history proves about reads and writes. A write is certain if it was acknowledged, and possible if its
// outcome is unknown.
type facts struct {
	writes   []write            // certain writes, by revision
	byKey    map[string][]write // certain writes, by key and revision
	possible map[string][]write // writes with an unknown outcome, by key
	failed   map[string][]write // writes that had no effect, by key
	spans    []write            // deletions of spans, certain or possible
	reads    []readResult
}

// write is a change of one key. Without a response, both branches of a transaction are possible writes.
type write struct {
	key, value string
	end        string // end of a deleted span
	deleted    bool
	rev        int64 // 0 if unknown
	op         *linearizability.Op
}

// readResult is the result of a read of [key, end) at a revision.
type readResult struct {
	key, end      string
	rev           int64 // revision of the response's header, or the older one that was requested
	kvs           []*mvccpb.KeyValue
	complete      bool // kvs has all keys of the span: there was no limit or filter
	mustBeCurrent bool // the read must return the newest state
	op            *linearizability.Op
}

// gather collects the facts about keys with a prefix.
func gather(h *linearizability.History, prefix string) *facts {
	f := &facts{byKey: map[string][]write{}, possible: map[string][]write{}, failed: map[string][]write{}}
	for _, op := range h.Ops {
		if op.Outcome == linearizability.OK {
			f.addAnswered(op, prefix)
			continue
		}
		into := f.possible
		if op.Outcome == linearizability.Failed {
			into = f.failed
		}
		for _, w := range possibleWrites(op.Request) {
			w.op = op
			if w.end != "" && op.Outcome == linearizability.Unknown {
				f.spans = append(f.spans, w)
			}
			if w.end == "" && bytes.HasPrefix([]byte(w.key), []byte(prefix)) {
				into[w.key] = append(into[w.key], w)
			}
		}
	}
	slices.SortStableFunc(f.writes, func(a, b write) int { return cmp.Compare(a.rev, b.rev) })
	for _, w := range f.writes {
		f.byKey[w.key] = append(f.byKey[w.key], w)
	}
	return f
}

// possibleWrites returns the changes that a request may make, in either branch of a transaction.
func possibleWrites(req proto.Message) (out []write) {
	switch r := req.(type) {
	case *pb.PutRequest:
		out = append(out, write{key: string(r.Key), value: string(r.Value)})
	case *pb.DeleteRangeRequest:
		out = append(out, write{key: string(r.Key), end: string(r.RangeEnd), deleted: true})
	case *pb.TxnRequest:
		for _, o := range slices.Concat(r.Success, r.Failure) {
			switch {
			case o.GetRequestPut() != nil:
				out = append(out, possibleWrites(o.GetRequestPut())...)
			case o.GetRequestDeleteRange() != nil:
				out = append(out, possibleWrites(o.GetRequestDeleteRange())...)
			}
		}
	}
	return out
}

// addAnswered adds the writes and reads of an operation with a response.
func (f *facts) addAnswered(op *linearizability.Op, prefix string) {
	switch r := op.Request.(type) {
	case *pb.TxnRequest:
		resp := op.Response.(*pb.TxnResponse)
		branch := r.Failure
		if resp.Succeeded {
			branch = r.Success
		}
		for i, o := range branch {
			if i >= len(resp.Responses) {
				return
			}
			got := resp.Responses[i]
			switch {
			case o.GetRequestPut() != nil:
				f.addRequest(op, o.GetRequestPut(), got.GetResponsePut(), resp.Header.GetRevision(), prefix)
			case o.GetRequestDeleteRange() != nil:
				f.addRequest(op, o.GetRequestDeleteRange(), got.GetResponseDeleteRange(),
					resp.Header.GetRevision(), prefix)
			case o.GetRequestRange() != nil:
				f.addRequest(op, o.GetRequestRange(), got.GetResponseRange(), resp.Header.GetRevision(), prefix)
			}
		}
	default:
		f.addRequest(op, op.Request, op.Response, revisionOf(op), prefix)
	}
}

func (f *facts) addRequest(op *linearizability.Op, req, resp proto.Message, rev int64, prefix string) {
	switch r := req.(type) {
	case *pb.PutRequest:
		if bytes.HasPrefix(r.Key, []byte(prefix)) {
			f.writes = append(f.writes, write{key: string(r.Key), value: string(r.Value), rev: rev, op: op})
		}
	case *pb.DeleteRangeRequest:
		d := resp.(*pb.DeleteRangeResponse)
		switch {
		case !bytes.HasPrefix(r.Key, []byte(prefix)) || d.GetDeleted() == 0:
		case len(r.RangeEnd) > 0:
			f.spans = append(f.spans, write{
				key:     string(r.Key),
				end:     string(r.RangeEnd),
				deleted: true,
				rev:     rev,
				op:      op,
			})
		default:
			f.writes = append(f.writes, write{key: string(r.Key), deleted: true, rev: rev, op: op})
		}
	case *pb.RangeRequest:
		got := resp.(*pb.RangeResponse)
		if !bytes.HasPrefix(r.Key, []byte(prefix)) || r.CountOnly {
			return
		}
		s := readResult{
			key:           string(r.Key),
			end:           string(r.RangeEnd),
			rev:           rev,
			kvs:           got.GetKvs(),
			op:            op,
			mustBeCurrent: r.Revision == 0 && !r.Serializable,
		}
		if r.Revision > 0 {
			s.rev = r.Revision
		}
		s.complete = !got.GetMore() && r.MinModRevision == 0 && r.MaxModRevision == 0 &&
			r.MinCreateRevision == 0 && r.MaxCreateRevision == 0 && !r.KeysOnly
		// In a transaction that also writes, a read may see the transaction's own writes.
		if t, ok := op.Request.(*pb.TxnRequest); ok && writesSomething(t, op.Response.(*pb.TxnResponse)) {
			return
		}
		f.reads = append(f.reads, s)
	}
}

func writesSomething(t *pb.TxnRequest, resp *pb.TxnResponse) bool {
	branch := t.Failure
	if resp.Succeeded {
		branch = t.Success
	}
	return slices.ContainsFunc(branch, func(o *pb.RequestOp) bool { return o.GetRequestRange() == nil })
}

// contains reports whether the span of a read contains a key.
func (s *readResult) contains(key string) bool {
	if s.end == "" {
		return key == s.key
	}
	return key >= s.key && (key < s.end || s.end == "\x00")
}

// revisionOf returns the revision in the header of a response, or 0 if there is none.
func revisionOf(op *linearizability.Op) int64 {
	if h, ok := op.Response.(interface{ GetHeader() *pb.ResponseHeader }); ok && op.Response != nil {
		return h.GetHeader().GetRevision()
	}
	return 0
}

// latestWrite returns the newest certain write of a key at or below a revision.
func (f *facts) latestWrite(key string, rev int64) (write, bool) {
	ws := f.byKey[key]
	i := sort.Search(len(ws), func(i int) bool { return ws[i].rev > rev })
	if i == 0 {
		return write{}, false
	}
	return ws[i-1], true
}

// createdRevision reports whether an operation with a response has created a new revision.
func createdRevision(op *linearizability.Op) bool {
	switch r := op.Request.(type) {
	case *pb.PutRequest:
		return true
	case *pb.DeleteRangeRequest:
		return op.Response.(*pb.DeleteRangeResponse).GetDeleted() > 0
	case *pb.TxnRequest:
		resp := op.Response.(*pb.TxnResponse)
		branch := r.Failure
		if resp.Succeeded {
			branch = r.Success
		}
		for i, o := range branch {
			if o.GetRequestPut() != nil || o.GetRequestDeleteRange() != nil && i < len(resp.Responses) &&
				resp.Responses[i].GetResponseDeleteRange().GetDeleted() > 0 {
				return true
			}
		}
	}
	return false
}
