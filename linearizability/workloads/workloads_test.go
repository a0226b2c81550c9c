package workloads

import (
	"bytes"
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/mvccpb"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
)

func violations(w linearizability.Workload, h *linearizability.History) (found []linearizability.Violation) {
	for _, c := range w.Checkers() {
		found = append(found, c.Check(h)...)
	}
	return found
}

// seedCount returns the number of seeds for a search, of which -short runs a fifth.
func seedCount(full uint64) uint64 {
	if testing.Short() {
		return full / 5
	}
	return full
}

// The checkers accept a correct history with many writes.
func TestCheckersAcceptCorrectHistories(t *testing.T) {
	for _, k := range Kinds() {
		if k.ObservesCluster || k.UsesWatches || k.UsesLeases {
			continue // see the tests for observers, watches and sessions
		}
		t.Run(k.Name, func(t *testing.T) {
			for seed := range seedCount(25) {
				w := k.New("p/", 0)
				h := play(w, seed, 4, 300, true)
				for _, v := range violations(w, h) {
					t.Fatalf("seed %d: %s: %s", seed, v.Checker, v.What)
				}
				writes := 0
				for _, op := range h.Ops {
					if resp, ok := op.Response.(*pb.TxnResponse); ok && resp.Succeeded ||
						op.Outcome == linearizability.OK && isWrite(op.Request) {
						writes++
					}
				}
				if writes < len(h.Ops)/10 || len(h.Ops) < 250 {
					t.Fatalf("seed %d: got %d writes in %d operations, want at least a tenth of 250",
						seed, writes, len(h.Ops))
				}
			}
		})
	}
}

func isWrite(req proto.Message) bool {
	switch req.(type) {
	case *pb.PutRequest, *pb.DeleteRangeRequest:
		return true
	}
	return false
}

// falsifyRead falsifies a response, and describes how. It returns "" if the response contains nothing to falsify.
func falsifyRead(h *linearizability.History, op *linearizability.Op, r *base.Rand, cut func([]byte) []byte) string {
	resp, ok := op.Response.(*pb.RangeResponse)
	if req, isRange := op.Request.(*pb.RangeRequest); !ok || !isRange || req.Serializable || len(resp.Kvs) == 0 {
		return ""
	}
	resp = proto.CloneOf(resp)
	op.Response = resp
	i := int(r.Int63n(int64(len(resp.Kvs))))
	switch r.Int63n(4) {
	case 0:
		resp.Kvs = append(append([]*mvccpb.KeyValue{}, resp.Kvs[:i]...), resp.Kvs[i+1:]...)
		resp.Count--
		return "a missing key"
	case 1:
		resp.Kvs[i].Value = []byte("7#unknown")
		return "a value that was never written"
	case 2:
		resp.Kvs[i].ModRevision--
		return "a wrong mod revision"
	default:
		if op.Request.(*pb.RangeRequest).Revision > 0 {
			return "" // the revision in the header may be newer than the requested one
		}
		resp.Header.Revision -= 1 + r.Int63n(5)
		if resp.Header.Revision >= newestBefore(h, op, cut) {
			return ""
		}
		return "an old revision in the header"
	}
}

// newestBefore returns the highest revision of responses before an operation started, in the same range if the keyspace
// can be split.
func newestBefore(h *linearizability.History, op *linearizability.Op, cut func([]byte) []byte) (rev int64) {
	for _, o := range h.Ops {
		if cut != nil && !bytes.Equal(cut(keyOf(o.Request)), cut(keyOf(op.Request))) {
			continue
		}
		if r, ok := o.Request.(*pb.RangeRequest); ok && r.Revision > 0 {
			continue
		}
		if o.Outcome == linearizability.OK && o.Returned < op.Invoked {
			rev = max(rev, o.Response.(interface{ GetHeader() *pb.ResponseHeader }).GetHeader().GetRevision())
		}
	}
	return rev
}

// keyOf returns the first key of a request.
func keyOf(req proto.Message) []byte {
	if t, ok := req.(*pb.TxnRequest); ok && len(t.Compare) == 0 {
		if read := t.Success[0].GetRequestRange(); read != nil {
			return read.Key
		}
		return t.Success[0].GetRequestPut().Key
	} else if ok {
		return t.Compare[0].Key
	}
	return req.(interface{ GetKey() []byte }).GetKey()
}

// The checkers find a falsified response, for every workload and every way to falsify one. The history has no unknown
// outcomes, which could explain a falsified response.
func TestCheckersFindFalsifiedReads(t *testing.T) {
	for _, k := range Kinds() {
		if k.ObservesCluster || k.UsesWatches || k.UsesLeases {
			continue // see the tests for observers, watches and sessions
		}
		t.Run(k.Name, func(t *testing.T) {
			found := map[string]int{}
			for seed := range seedCount(150) {
				w := k.New("p/", 0)
				h, r := play(w, seed, 4, 150, false), base.NewRand(seed)
				what := ""
				for tries := 0; what == "" && tries < 200; tries++ {
					what = falsifyRead(h, h.Ops[r.Int63n(int64(len(h.Ops)))], r, k.SplitKey)
				}
				if what == "" {
					continue
				}
				if len(violations(w, h)) == 0 {
					t.Errorf("seed %d: got no violation for %s", seed, what)
				}
				found[what]++
			}
			if len(found) < 3 {
				t.Errorf("got only these kinds of falsified reads: %v", found)
			}
			t.Log(fmt.Sprint(found))
		})
	}
}
