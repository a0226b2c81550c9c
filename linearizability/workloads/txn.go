package workloads

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/checkers"
)

// txns runs transactions on the keys of a group, with all kinds of comparisons, and reads, writes and deletions in both
// branches. It also compacts the history, which must not change the result of reads.
type txns struct {
	noSetup
	prefix string
	rotation
	values
	newestRevision int64 // highest revision seen
}

const keysInGroup = 4

func newTxn(prefix string, size int) linearizability.Workload {
	if size == 0 {
		size = 60
	}
	return &txns{prefix: prefix + "t/", rotation: rotation{prefix: prefix + "t/", opsPerGeneration: size}}
}

// Next implements linearizability.Workload.
func (w *txns) Next(client int, r *base.Rand) proto.Message {
	group := w.nextPrefix()
	key := func() string { return fmt.Sprintf("%s/%d", group, r.Int63n(keysInGroup)) }
	switch x := r.Int63n(40); {
	case x == 0 && w.newestRevision > 10:
		return &pb.CompactionRequest{Revision: w.newestRevision - 1 - r.Int63n(9)}
	case x < 8:
		return getPrefix(group + "/")
	case x < 10:
		return &pb.DeleteRangeRequest{Key: []byte(group + "/1"), RangeEnd: []byte(group + "/3")}
	}
	t := &pb.TxnRequest{Compare: []*pb.Compare{w.compare(key(), r)}}
	for _, branch := range []*[]*pb.RequestOp{&t.Success, &t.Failure} {
		written := map[string]bool{} // etcd rejects a branch that writes a key twice
		for range 1 + r.Int63n(3) {
			k := key()
			switch y := r.Int63n(5); {
			case y < 2:
				*branch = append(*branch, read(get(k)))
			case written[k]:
			case y == 4:
				written[k] = true
				*branch = append(*branch, del(k))
			default:
				written[k] = true
				*branch = append(*branch, put(k, w.nextValue(client)))
			}
		}
	}
	return t
}

func (w *txns) compare(key string, r *base.Rand) *pb.Compare {
	c := modRevisionIs(key, 0)
	c.Result = []pb.Compare_CompareResult{
		pb.Compare_EQUAL, pb.Compare_NOT_EQUAL, pb.Compare_GREATER, pb.Compare_LESS,
	}[r.Int63n(4)]
	switch r.Int63n(4) {
	case 0:
		c.Target, c.TargetUnion = pb.Compare_VERSION, &pb.Compare_Version{Version: r.Int63n(4)}
	case 1:
		c.Target, c.TargetUnion = pb.Compare_CREATE, &pb.Compare_CreateRevision{
			CreateRevision: r.Int63n(w.newestRevision + 1),
		}
	case 2:
		c.Target, c.TargetUnion = pb.Compare_VALUE, &pb.Compare_Value{
			Value: fmt.Appendf(nil, "c%d-%d", r.Int63n(5), r.Int63n(int64(w.count+1))),
		}
	default:
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: r.Int63n(w.newestRevision + 1)}
	}
	return c
}

// Ended implements linearizability.Workload.
func (w *txns) Ended(op *linearizability.Op) {
	if resp, ok := op.Response.(interface{ GetHeader() *pb.ResponseHeader }); ok && op.Outcome == linearizability.OK {
		w.newestRevision = max(w.newestRevision, resp.GetHeader().GetRevision())
	}
}

// Final implements linearizability.Workload.
func (w *txns) Final() (out []proto.Message) {
	for g := range w.ops/w.opsPerGeneration + 1 {
		out = append(out, getPrefix(fmt.Sprintf("%s%d/", w.prefix, g)))
	}
	return out
}

// Checkers implements linearizability.Workload.
func (w *txns) Checkers() []linearizability.Checker {
	return append(checkers.All(w.prefix), checkers.Linearizable(w.prefix, false /* perKey */))
}
