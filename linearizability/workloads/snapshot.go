package workloads

import (
	"bytes"
	"cmp"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/checkers"
)

// snapshots is a workload that writes single keys, which may be in many ranges, and reads them together: all keys, a
// span, pages, and again at a revision from an earlier response.
type snapshots struct {
	noSetup
	prefix   string
	keys     int
	txns     bool // some requests are transactions over several keys
	requests int
	values
	lastRead map[int]*linearizability.Op // last read of each client, for a follow-up
}

// pageKeys is the number of keys in a page.
const pageKeys = 3

// inDisjointPhase reports whether the n-th request of a workload belongs to a phase of transactions that do not
// conflict, and so share ranges. Every third phase is of that kind.
func inDisjointPhase(n int) bool {
	const phaseRequests = 40
	return n/phaseRequests%3 == 2
}

func newSnapshot(prefix string, size int) linearizability.Workload {
	if size == 0 {
		size = 10
	}
	return &snapshots{prefix: prefix + "n/", keys: size, lastRead: map[int]*linearizability.Op{}}
}

func newCrossSnapshot(prefix string, size int) linearizability.Workload {
	w := newSnapshot(prefix, cmp.Or(size, 6)).(*snapshots)
	w.txns = true
	return w
}

func (w *snapshots) key(i int64) string { return fmt.Sprintf("%s%03d", w.prefix, i) }

// Next implements linearizability.Workload.
func (w *snapshots) Next(client int, r *base.Rand) proto.Message {
	lastRead := w.lastRead[client]
	delete(w.lastRead, client)
	w.requests++
	if w.txns && inDisjointPhase(w.requests) && r.Int63n(8) > 0 {
		return w.disjointTxn(client, r)
	}
	if w.txns && r.Int63n(3) == 0 {
		return w.txn(client, lastRead, r)
	}
	if lastRead != nil && r.Int63n(2) > 0 {
		if req := w.followUp(client, lastRead, r); req != nil {
			return req
		}
	}
	key := w.key(r.Int63n(int64(w.keys)))
	switch x := r.Int63n(20); {
	case x < 8:
		return &pb.PutRequest{Key: []byte(key), Value: w.nextValue(client)}
	case x < 10:
		return get(key)
	case x < 15:
		return getPrefix(w.prefix)
	case x < 17:
		req := getPrefix(w.prefix)
		req.Limit = pageKeys
		return req
	default:
		return &pb.RangeRequest{Key: []byte(key), RangeEnd: prefixEnd(w.key(r.Int63n(int64(w.keys))))}
	}
}

// txn returns a transaction that reads or writes two keys. A writing transaction may be conditional on a key from the
// client's last read. That key need not be among the keys written, so the workload can detect write skew.
func (w *snapshots) txn(client int, lastRead *linearizability.Op, r *base.Rand) *pb.TxnRequest {
	n := int64(w.keys)
	first := r.Int63n(n)
	a, b := w.key(first), w.key((first+1+r.Int63n(n-1))%n)
	reads := []*pb.RequestOp{read(get(a)), read(get(b))}
	if r.Int63n(4) == 0 {
		return &pb.TxnRequest{Success: reads}
	}
	t := &pb.TxnRequest{Success: []*pb.RequestOp{put(a, w.nextValue(client)), put(b, w.nextValue(client))}}
	if lastRead != nil {
		if kvs := lastRead.Response.(*pb.RangeResponse).Kvs; len(kvs) > 0 {
			kv := kvs[r.Int63n(int64(len(kvs)))]
			t.Compare, t.Failure = []*pb.Compare{modRevisionIs(string(kv.Key), kv.ModRevision)}, reads
		}
	}
	return t
}

// disjointTxn returns a transaction whose keys lie between the common keys. Few other clients write them, so several
// such transactions are prepared in a range at the same time.
func (w *snapshots) disjointTxn(client int, r *base.Rand) *pb.TxnRequest {
	t := &pb.TxnRequest{}
	for i := r.Int63n(2); i < int64(w.keys); i += 1 + r.Int63n(3) {
		t.Success = append(t.Success, put(fmt.Sprintf("%s.%d", w.key(i), client%8), w.nextValue(client)))
	}
	return t
}

// followUp derives a request from a client's last read: the next page, the same read at its revision, or a
// compare-and-set of the key that was read.
func (w *snapshots) followUp(client int, lastRead *linearizability.Op, r *base.Rand) proto.Message {
	req, resp := lastRead.Request.(*pb.RangeRequest), lastRead.Response.(*pb.RangeResponse)
	revision := req.Revision
	if revision == 0 {
		revision = resp.Header.Revision
	}
	switch {
	case len(req.RangeEnd) == 0:
		mod := int64(0)
		if len(resp.Kvs) > 0 {
			mod = resp.Kvs[0].ModRevision
		}
		key := string(req.Key)
		return &pb.TxnRequest{
			Compare: []*pb.Compare{modRevisionIs(key, mod)},
			Success: []*pb.RequestOp{put(key, w.nextValue(client))},
			Failure: []*pb.RequestOp{read(get(key))},
		}
	case resp.More:
		next := proto.CloneOf(req)
		next.Revision, next.Key = revision, append(bytes.Clone(resp.Kvs[len(resp.Kvs)-1].Key), 0)
		return next
	case req.Revision == 0 && r.Int63n(2) == 0:
		again := proto.CloneOf(req)
		again.Revision, again.Limit = revision, 0
		return again
	}
	return nil
}

// Ended implements linearizability.Workload.
func (w *snapshots) Ended(op *linearizability.Op) {
	if _, ok := op.Request.(*pb.RangeRequest); ok && op.Outcome == linearizability.OK {
		w.lastRead[op.Client] = op
	}
}

// Final implements linearizability.Workload.
func (w *snapshots) Final() []proto.Message {
	out := []proto.Message{getPrefix(w.prefix)}
	for i := range w.keys {
		out = append(out, get(w.key(int64(i))))
	}
	return out
}

// Checkers implements linearizability.Workload.
func (w *snapshots) Checkers() []linearizability.Checker {
	return []linearizability.Checker{
		checkers.PhantomWrites(w.prefix), checkers.LostWrites(w.prefix), checkers.Snapshots(w.prefix),
	}
}
