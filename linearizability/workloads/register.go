package workloads

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/checkers"
)

// register is a workload that reads and writes a few independent keys.
type register struct {
	noSetup
	prefix string
	keys   int
	rotation
	values
	lastRead   map[int]*pb.RangeResponse // last read of each client, for compare-and-set
	lastKey    map[int]string            // key of lastRead
	manyRanges bool                      // keys may be in different ranges, whose revisions are independent
}

// newSpread returns a register whose keys may be in different ranges.
func newSpread(prefix string, size int) linearizability.Workload {
	w := newRegister(prefix, size).(*register)
	w.manyRanges = true
	return w
}

func newRegister(prefix string, size int) linearizability.Workload {
	if size == 0 {
		size = 4
	}
	return &register{
		prefix: prefix + "r/", keys: size, rotation: rotation{prefix: prefix + "r/", opsPerGeneration: size * 100},
		lastRead: map[int]*pb.RangeResponse{}, lastKey: map[int]string{},
	}
}

// Next implements linearizability.Workload.
func (w *register) Next(client int, r *base.Rand) proto.Message {
	key := fmt.Sprintf("%s.%d", w.nextPrefix(), r.Int63n(int64(w.keys)))
	lastRead := w.lastRead[client]
	delete(w.lastRead, client)
	if lastRead != nil && r.Int63n(2) == 0 {
		return w.compareAndSet(client, w.lastKey[client], lastRead, r)
	}
	switch x := r.Int63n(10); {
	case x < 5:
		req := get(key)
		req.Serializable = r.Int63n(12) == 0
		return req
	case x < 9:
		return &pb.PutRequest{Key: []byte(key), Value: w.nextValue(client)}
	default:
		return &pb.DeleteRangeRequest{Key: []byte(key)}
	}
}

// compareAndSet returns a transaction that sets a key if it is unchanged since the client read it, and otherwise reads
// it.
func (w *register) compareAndSet(client int, key string, lastRead *pb.RangeResponse, r *base.Rand) proto.Message {
	c := modRevisionIs(key, 0)
	if len(lastRead.Kvs) > 0 {
		c = modRevisionIs(key, lastRead.Kvs[0].ModRevision)
		if r.Int63n(2) == 0 {
			c.Target, c.TargetUnion = pb.Compare_VALUE, &pb.Compare_Value{Value: lastRead.Kvs[0].Value}
		}
	}
	return &pb.TxnRequest{
		Compare: []*pb.Compare{c},
		Success: []*pb.RequestOp{put(key, w.nextValue(client))},
		Failure: []*pb.RequestOp{read(get(key))},
	}
}

// Ended implements linearizability.Workload.
func (w *register) Ended(op *linearizability.Op) {
	if req, ok := op.Request.(*pb.RangeRequest); ok && op.Outcome == linearizability.OK {
		w.lastRead[op.Client], w.lastKey[op.Client] = op.Response.(*pb.RangeResponse), string(req.Key)
	}
}

// Final implements linearizability.Workload. It reads each key separately, because the porcupine check treats each key
// as its own partition.
func (w *register) Final() (out []proto.Message) {
	for g := range w.ops/w.opsPerGeneration + 1 {
		for k := range w.keys {
			out = append(out, get(fmt.Sprintf("%s%d.%d", w.prefix, g, k)))
		}
	}
	return out
}

// Checkers implements linearizability.Workload.
func (w *register) Checkers() []linearizability.Checker {
	if w.manyRanges {
		return append(checkers.AllMultiRange(w.prefix, true /* perKey */),
			checkers.Linearizable(w.prefix, true /* perKey */))
	}
	return append(checkers.All(w.prefix), checkers.Linearizable(w.prefix, true /* perKey */))
}
