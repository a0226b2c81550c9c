package workloads

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/checkers"
)

// set is a workload that writes each element once, under its own key.
type set struct {
	noSetup
	prefix string
	rotation
	values
}

func newSet(prefix string, size int) linearizability.Workload {
	if size == 0 {
		size = 200
	}
	return &set{prefix: prefix + "s/", rotation: rotation{prefix: prefix + "s/", opsPerGeneration: size}}
}

// Next implements linearizability.Workload.
func (w *set) Next(client int, r *base.Rand) proto.Message {
	g := w.nextPrefix() + "."
	switch x := r.Int63n(10); {
	case x < 2:
		return getPrefix(g)
	case x < 3:
		req := getPrefix(g)
		req.Serializable = true
		return req
	default:
		v := w.nextValue(client)
		return &pb.PutRequest{Key: append([]byte(g), v...), Value: v}
	}
}

// Ended implements linearizability.Workload.
func (w *set) Ended(*linearizability.Op) {}

// Final implements linearizability.Workload.
func (w *set) Final() (out []proto.Message) {
	for g := range w.ops/w.opsPerGeneration + 1 {
		out = append(out, getPrefix(fmt.Sprintf("%s%d.", w.prefix, g)))
	}
	return out
}

// Checkers implements linearizability.Workload.
func (w *set) Checkers() []linearizability.Checker {
	return append(checkers.All(w.prefix), checkers.Set(w.prefix))
}
