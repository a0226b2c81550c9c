package workloads

import (
	"fmt"
	"strconv"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/checkers"
)

// monotonic is a workload that has counters. Clients increment them by compare-and-set, and read them one by one and
// together.
type monotonic struct {
	noSetup
	prefix string
	rotation
	values
	lastRead map[int]*pb.RangeResponse
	lastKey  map[int]string
}

const counters = 3

func newMonotonic(prefix string, size int) linearizability.Workload {
	if size == 0 {
		size = 80
	}
	return &monotonic{
		prefix:   prefix + "m/",
		rotation: rotation{prefix: prefix + "m/", opsPerGeneration: size},
		lastRead: map[int]*pb.RangeResponse{},
		lastKey:  map[int]string{},
	}
}

// Next implements linearizability.Workload.
func (w *monotonic) Next(client int, r *base.Rand) proto.Message {
	group := w.nextPrefix()
	lastRead := w.lastRead[client]
	delete(w.lastRead, client)
	if lastRead == nil || r.Int63n(3) == 0 {
		if r.Int63n(3) == 0 {
			return getPrefix(group + "/")
		}
		return get(fmt.Sprintf("%s/%d", group, r.Int63n(counters)))
	}
	key, count, mod := w.lastKey[client], 0, int64(0)
	if len(lastRead.Kvs) > 0 {
		count, _ = checkers.ParseNumber(lastRead.Kvs[0].Value)
		mod = lastRead.Kvs[0].ModRevision
	}
	w.count++
	value := []byte(strconv.Itoa(count+1) + "#" + strconv.Itoa(w.count))
	return &pb.TxnRequest{
		Compare: []*pb.Compare{modRevisionIs(key, mod)},
		Success: []*pb.RequestOp{put(key, value)},
		Failure: []*pb.RequestOp{read(get(key))},
	}
}

// Ended implements linearizability.Workload.
func (w *monotonic) Ended(op *linearizability.Op) {
	if req, ok := op.Request.(*pb.RangeRequest); ok && op.Outcome == linearizability.OK && len(req.RangeEnd) == 0 {
		w.lastRead[op.Client], w.lastKey[op.Client] = op.Response.(*pb.RangeResponse), string(req.Key)
	}
}

// Final implements linearizability.Workload.
func (w *monotonic) Final() (out []proto.Message) {
	for g := range w.ops/w.opsPerGeneration + 1 {
		out = append(out, getPrefix(fmt.Sprintf("%s%d/", w.prefix, g)))
	}
	return out
}

// Checkers implements linearizability.Workload.
func (w *monotonic) Checkers() []linearizability.Checker {
	return append(checkers.All(w.prefix), checkers.Linearizable(w.prefix, false /* perKey */),
		checkers.Monotonic(w.prefix))
}
