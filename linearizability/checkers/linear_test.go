package checkers

import (
	"fmt"
	"testing"

	"github.com/anishathalye/porcupine"

	"go.etcd.io/etcd/api/v3/mvccpb"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/linearizability"
)

// A put has no response, and only the version of its key shows that it took effect.
func TestUnseenWriteExplainsVersion(t *testing.T) {
	for _, c := range []struct {
		name                   string
		puts, invoked, version int64
		want                   porcupine.CheckResult
	}{
		{"too many clients for a free search", 40, 50, 41, porcupine.Ok},
		{"invoked before the last put returns", 3, 100, 4, porcupine.Ok},
		{"invoked after the last put has returned", 3, 102, 4, porcupine.Illegal},
		{"takes effect twice", 3, 50, 5, porcupine.Illegal},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := concurrentPuts(c.puts, c.version)
			h.Ops = append(h.Ops, &linearizability.Op{
				Request: &pb.PutRequest{Key: []byte("k"), Value: []byte("unseen")},
				Invoked: c.invoked,
				Outcome: linearizability.Unknown,
			})
			if got := partitions(h, "k", true /* perKey */)[0].search(); got != c.want {
				t.Errorf("got %s, want %s", got, c.want)
			}
		})
	}
}

// concurrentPuts returns a history in which n puts of the key k take effect in the reverse order of their invocations.
// The put that takes effect last returns first, as event 101. A final read finds its value, with the given version.
func concurrentPuts(n, version int64) *linearizability.History {
	h, key := &linearizability.History{}, []byte("k")
	for i := range n {
		h.Ops = append(h.Ops, &linearizability.Op{
			Request:  &pb.PutRequest{Key: key, Value: fmt.Append(nil, i)},
			Invoked:  1 + i,
			Returned: 101 + 2*i,
			Outcome:  linearizability.OK,
			Response: &pb.PutResponse{Header: &pb.ResponseHeader{Revision: 2 * (n - i)}},
		})
	}
	found := &mvccpb.KeyValue{Key: key, Value: []byte("0"), CreateRevision: 2, ModRevision: 2 * n, Version: version}
	h.Ops = append(h.Ops, &linearizability.Op{
		Request:  &pb.RangeRequest{Key: key},
		Invoked:  1000,
		Returned: 1001,
		Outcome:  linearizability.OK,
		Response: &pb.RangeResponse{
			Header: &pb.ResponseHeader{Revision: 2 * n},
			Kvs:    []*mvccpb.KeyValue{found},
			Count:  1,
		},
	})
	return h
}
