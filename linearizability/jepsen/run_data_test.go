package jepsen

import (
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

func sortedKeys(m map[string]*mvccpb.KeyValue) iter.Seq[string] {
	return slices.Values(slices.Sorted(maps.Keys(m)))
}

// readOnce returns all keys with a prefix, from several pages, and no others.
func TestReadOnceReturnsAllPages(t *testing.T) {
	fakes := newFakes(t, 1)
	for i := range 2*pageKeys + 500 {
		key := fmt.Sprintf("s001/%05d", i)
		fakes[0].data.keys[key] = &mvccpb.KeyValue{Key: []byte(key), Value: []byte("v"), ModRevision: int64(i)}
	}
	for _, outside := range []string{"s000/z", "s0010", "s002/a"} {
		fakes[0].data.keys[outside] = &mvccpb.KeyValue{Key: []byte(outside)}
	}
	got, err := readOnce(t.Context(), cluster.Dialer{}, fakes[0].address, cluster.DefaultKeyspace(), "s001/", nil)
	if err != nil || len(got.Keys) != 2*pageKeys+500 || got.Revision != 1 {
		t.Fatalf("got %d keys, error %v", len(got.Keys), err)
	}
	again, err := readOnce(t.Context(), cluster.Dialer{}, fakes[0].address, cluster.DefaultKeyspace(), "s001/", got)
	if err != nil || diffSnapshots(got, again, keySet{}) != "" {
		t.Errorf("second read: got difference %q, error %v, want none", diffSnapshots(got, again, keySet{}), err)
	}
}

// diff describes missing, new and changed keys, except those that a write with an unknown outcome may have changed.
func TestSnapshotDiff(t *testing.T) {
	before := &cluster.Snapshot{Keys: map[string]uint64{"a": 1, "b": 2, "c": 3, "d": 4}}
	after := &cluster.Snapshot{Keys: map[string]uint64{"a": 1, "b": 20, "d": 4, "e": 5}}
	if got, want := diffSnapshots(before, after, keySet{}), "b differs, c is missing, e is new"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	put := func(key string) *etcdserverpb.RequestOp {
		return &etcdserverpb.RequestOp{
			Request: &etcdserverpb.RequestOp_RequestPut{RequestPut: &etcdserverpb.PutRequest{Key: []byte(key)}},
		}
	}
	inner := &etcdserverpb.TxnRequest{Failure: []*etcdserverpb.RequestOp{put("b")}}
	maybe := writtenKeys([]*linearizability.Op{
		{Request: &etcdserverpb.PutRequest{Key: []byte("e")}},
		{Request: &etcdserverpb.DeleteRangeRequest{Key: []byte("c"), RangeEnd: []byte("d")}},
		{Request: &etcdserverpb.TxnRequest{Success: []*etcdserverpb.RequestOp{
			{Request: &etcdserverpb.RequestOp_RequestTxn{RequestTxn: inner}}}}},
	})
	if got := diffSnapshots(before, after, maybe); got != "" {
		t.Errorf("got difference %q, want none, since the writes may have taken effect", got)
	}
	if maybe.has("d") || maybe.has("a") {
		t.Error("written contains keys that no operation writes")
	}

	many := &cluster.Snapshot{Keys: map[string]uint64{}}
	for i := range 2 * maxNamed {
		many.Keys[fmt.Sprint(i)] = 1
	}
	got := diffSnapshots(many, &cluster.Snapshot{}, keySet{})
	if !strings.HasSuffix(got, fmt.Sprintf("and %d more", maxNamed)) {
		t.Errorf("got %q, want a shortened list", got)
	}
}
