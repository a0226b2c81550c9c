package txn_test

import (
	"bytes"
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	storekeys "github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/txn"
)

// sharedPut returns the part of a transaction that puts a key.
func sharedPut(node, seq uint64, key string, valueBytes int) *kvpb.TxnPrepare {
	put := &pb.PutRequest{Key: []byte(key), Value: make([]byte, valueBytes)}
	return sharedPart(node, seq, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
}

func sharedRead(seq uint64, req *pb.RangeRequest) *kvpb.TxnPrepare {
	return sharedPart(1, seq, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: req}})
}

func sharedPart(node, seq uint64, op *pb.RequestOp) *kvpb.TxnPrepare {
	return &kvpb.TxnPrepare{
		Id:             &kvpb.TxnID{Node: node, Seq: seq},
		Part:           encode(&pb.TxnRequest{Success: []*pb.RequestOp{op}}),
		Mode:           kvpb.PrepareMode_PREPARE_MODE_SHARED,
		PatienceMicros: txn.IntentTimeout.Microseconds(),
	}
}

func exclusive(c *kvpb.TxnPrepare) *kvpb.TxnPrepare {
	c.Mode = kvpb.PrepareMode_PREPARE_MODE_UNSPECIFIED
	return c
}

func (k *keyspace) admits(c *kvpb.TxnPrepare, nowMicros int64) bool {
	resp, err := k.apply(0, &kvpb.Command{NowMicros: nowMicros, Body: &kvpb.Command_TxnPrepare{TxnPrepare: c}}, true)
	must(k.t, err)
	return resp.(*kvpb.TxnPrepareResponse).Ceiling > 0
}

func TestWhichIntentsShareARange(t *testing.T) {
	put, span := sharedPut(1, 1, "b", 0), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("c")}
	detach := sharedPut(1, 2, "c", 0)
	detach.Detach = &kvpb.LeaseDetach{Id: 1}
	for _, test := range []struct {
		name          string
		first, second *kvpb.TxnPrepare
		laterMicros   int64
		want          bool
	}{
		{"other key", put, sharedPut(1, 2, "b\x00", 0), 0, true},
		{"same key", put, sharedPut(1, 2, "b", 0), 0, false},
		{"two reads", sharedRead(1, span), sharedRead(2, span), 0, true},
		{"read after write", put, sharedRead(2, span), 0, false},
		{"write after read", sharedRead(2, span), put, 0, false},
		{"same slot", put, sharedPut(1, 33, "c", 0), 0, false},
		{"read below the ceiling", put, sharedRead(2, &pb.RangeRequest{Key: []byte("c"), Revision: 500}), 0, true},
		{"read above the ceiling", put, sharedRead(2, &pb.RangeRequest{Key: []byte("c"), Revision: 900}), 0, false},
		{"overdue intent", put, sharedPut(1, 2, "c", 0), 2 * put.PatienceMicros, false},
		{"large", put, sharedPut(1, 2, "c", 128<<10), 0, false},
		{"end of a lease", put, detach, 0, false},
		{"after the end of a lease", detach, put, 0, false},
		{"exclusive", put, exclusive(sharedPut(1, 2, "c", 0)), 0, false},
		{"after an exclusive one", exclusive(sharedPut(1, 2, "c", 0)), put, 0, false},
	} {
		k := newKeyspace(t)
		if first, second := k.admits(test.first, 0), k.admits(test.second, test.laterMicros); !first ||
			second != test.want {
			t.Errorf("%s: admitted %t and %t, want true and %t", test.name, first, second, test.want)
		}
	}
}

func TestNumberOfIntentsIsLimited(t *testing.T) {
	k := newKeyspace(t)
	for i := range uint64(eval.MaxIntents + 1) {
		if got, want := k.admits(sharedPut(i%8, i/8, fmt.Sprint(i), 0), 0), i < eval.MaxIntents; got != want {
			t.Fatalf("intent %d: admitted %t, want %t", i, got, want)
		}
	}
}

// Until an upgrade is finalized, replicas of both versions must store the same bytes.
func TestExclusiveIntentKeepsItsFormat(t *testing.T) {
	k, c := newKeyspace(t), exclusive(sharedPut(1, 1, "b", 0))
	k.admits(c, 5000)
	got, err := k.eng.Get(storekeys.RangeTxnIntent(k.ranges[0].ID()))
	lock := &kvpb.TxnLock{Start: []byte("b"), End: []byte("b\x00"), Write: true}
	want := encode(&kvpb.TxnIntent{Prepare: c, Ceiling: 6000, Locks: []*kvpb.TxnLock{lock}})
	if revision := k.ranges[0].Counters().Revision; !bytes.Equal(got, want) || revision != 5000 {
		t.Errorf("got %x at revision %d, error %v; want %x at 5000", got, revision, err, want)
	}
}
