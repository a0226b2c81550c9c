package jepsen

import (
	"fmt"
	"math"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/checkers"
	"github.com/cairndb/cairn/linearizability/historypb"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/virtual"
)

const (
	// pictureOps is the maximum number of operations in a picture, which a browser must be able to show.
	pictureOps = 400
	// pictureTime limits porcupine's search for the longest partial order, which a picture of a failure contains.
	pictureTime = 10 * time.Second
)

// writePictures writes porcupine's visualization of the operations on one key, and returns the names of the files. It
// picks a key that is involved in a violation, or else a busy key. There is no picture if all keys have too many
// operations.
func (r *run) writePictures(
	number int, h *linearizability.History, found []linearizability.Violation,
) ([]string, error) {
	if virtual.Available() { // virtual time stands still during a computation, so the search would never time out
		return nil, nil
	}
	keys := make(map[string][]*linearizability.Op)
	for _, op := range h.Ops {
		if key := cluster.FirstKey(op.Request); isOrdered(op) && strings.HasPrefix(key, stagePrefix(number)) {
			keys[key] = append(keys[key], op)
		}
	}
	for key, ops := range keys { // porcupine's model has no leases
		if slices.ContainsFunc(ops, func(op *linearizability.Op) bool { return attachesLease(op.Request) }) {
			delete(keys, key)
		}
	}
	key := ""
	for _, v := range found {
		for _, op := range v.Ops {
			if k := cluster.FirstKey(op.Request); len(keys[k]) > 0 {
				key = k
			}
		}
	}
	if key == "" {
		key = busiest(keys)
	}
	if key == "" {
		return nil, nil
	}
	name := fmt.Sprintf("porcupine-%03d.html", number)
	return []string{name}, visualize(keys[key], filepath.Join(r.Dir, name))
}

// isOrdered reports whether an operation is part of the linearizable order, because it succeeded or may have had an
// effect. Serializable reads and watches are not, since they may be stale.
func isOrdered(op *linearizability.Op) bool {
	switch r := op.Request.(type) {
	case *pb.RangeRequest:
		if r.Serializable {
			return false
		}
	case *historypb.WatchRequest:
		return false
	}
	return op.Outcome == linearizability.OK || op.Outcome == linearizability.Unknown && !cluster.IsReadOnly(op.Request)
}

// attachesLease reports whether a request attaches a key to a lease.
func attachesLease(req proto.Message) bool {
	switch r := req.(type) {
	case *pb.PutRequest:
		return r.GetLease() != 0
	case *pb.TxnRequest:
		return slices.ContainsFunc(slices.Concat(r.GetSuccess(), r.GetFailure()), func(op *pb.RequestOp) bool {
			return attachesLease(op.GetRequestPut()) || attachesLease(op.GetRequestTxn())
		})
	}
	return false
}

// busiest returns the key with the most operations, among the keys that have at most pictureOps.
func busiest(keys map[string][]*linearizability.Op) (best string) {
	for key, ops := range keys {
		n, most := len(ops), len(keys[best])
		if n <= pictureOps && (n > most || n == most && key < best) {
			best = key
		}
	}
	return best
}

// visualize writes a picture of the operations on one key, at most the first pictureOps.
func visualize(ops []*linearizability.Op, path string) error {
	var in []porcupine.Operation
	for _, op := range ops[:min(len(ops), pictureOps)] {
		end := op.Returned
		if end == 0 {
			end = math.MaxInt64
		}
		in = append(in, porcupine.Operation{
			ClientId: op.Client,
			Input:    checkers.KVInput{Op: op},
			Call:     op.Invoked,
			Return:   end,
		})
	}
	model := checkers.KVModel()
	_, info := porcupine.CheckOperationsVerbose(model, in, pictureTime)
	return porcupine.VisualizePath(model, info, path)
}
