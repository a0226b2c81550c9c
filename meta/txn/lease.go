package txn

import (
	"bytes"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
)

// Detach deletes all keys of an ending lease at one revision, which it returns, and detaches the lease from all ranges.
func Detach(x Executor, lease *kvpb.LeaseRecord) (revision int64, err error) {
	return run(x, &detachment{lease}, MaxRanges)
}

// detachment is the work of Detach.
type detachment struct{ lease *kvpb.LeaseRecord }

func (d *detachment) spans() []span {
	start, end := eval.Bounds(eval.LeaseAnchor(d.lease.Id), nil)
	spans := []span{{start, end}}
	for _, s := range d.lease.Spans {
		spans = append(spans, span{s.Start, s.End})
	}
	return spans
}

func (d *detachment) fill(c *kvpb.TxnPrepare) error {
	c.Detach = &kvpb.LeaseDetach{Id: d.lease.Id, GrantedRevision: d.lease.GrantedRevision}
	return nil
}

// decide retries the transaction if the lease's record has changed, because a split of its anchor range has added a
// span.
func (d *detachment) decide(prepared []*kvpb.TxnPrepareResponse) (ops []uint32, writes bool, err error) {
	for _, r := range prepared {
		if r.Lease != nil && !proto.Equal(r.Lease, d.lease) {
			d.lease = r.Lease
			return nil, false, errRetry
		}
	}
	return nil, true, nil
}

func (*detachment) finish(int64, []*kvpb.TxnPrepare, []*kvpb.TxnResolveResponse) error { return nil }

// GuardQueue extends a transaction that joins the queue of a lock or election, so that it also locks all keys of the
// queue. It recognizes the pattern of etcd's clients, a put of NAME/LEASE with the lease in hex. It returns any other
// transaction unchanged.
//
// The key with the lowest create revision owns the lock, so no two keys of a queue may have the same create revision.
// But if the queue spans two ranges, a put in each range can get the same revision, unless both puts are transactions
// over both ranges.
func GuardQueue(t *pb.TxnRequest) *pb.TxnRequest {
	if len(t.Compare) != 1 || t.Compare[0].Target != pb.Compare_CREATE || len(t.Success) == 0 {
		return t
	}
	put := t.Success[0].GetRequestPut()
	if put.GetLease() == 0 {
		return t
	}
	name, ok := bytes.CutSuffix(put.Key, fmt.Appendf(nil, "/%x", put.Lease))
	if !ok {
		return t
	}
	queue := eval.Touch(slices.Concat(name, []byte{'/'}), slices.Concat(name, []byte{'/' + 1}))
	return &pb.TxnRequest{Compare: []*pb.Compare{t.Compare[0], queue}, Success: t.Success, Failure: t.Failure}
}
