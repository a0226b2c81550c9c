package shardkv_test

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

func TestCopyServesOnlyKeysOfItsSpan(t *testing.T) {
	db, err := shardkv.Open(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	self, load := shard.Member{Replica: 1, Endpoint: "self", Voter: true}, 0
	err = db.Lead(t.Context(), shard.Copy{
		ID:       3,
		Keys:     shard.Keys{Partition: shard.ByKey, Span: shard.Span{Start: "g", End: "m"}},
		Replica:  1,
		Epoch:    5,
		Leader:   self,
		Members:  []shard.Member{self},
		Leads:    func() bool { load++; return true },
		HasLease: func() bool { return true },
	})
	if err != nil {
		t.Fatal(err)
	}
	below, own, end := []byte("a"), []byte("g"), []byte("m")
	resp, err := db.Do(t.Context(), &kvpb.DoRequest{RoutingKey: own, Txn: &kvpb.Txn{ReadFrom: own, ReadTo: end}})
	if resp.GetResult() == nil || resp.Shard.GetId() != 3 || load != 1 {
		t.Errorf("read of the span: got %v, %v and a load of %d; want a result of shard 3, and 1", resp, err, load)
	}
	resp, err = db.Do(t.Context(), &kvpb.DoRequest{Shard: 3, RoutingKey: end, Txn: &kvpb.Txn{}})
	if err != nil || resp.Result != nil || resp.Shard != nil {
		t.Errorf("key of another shard: got %v, %v; want a refusal without a shard", resp, err)
	}
	for name, req := range map[string]*kvpb.DoRequest{
		"no routing key": {Shard: 3, Txn: &kvpb.Txn{Puts: []*kvpb.Item{{Key: own}}}},
		"put":            {RoutingKey: own, Txn: &kvpb.Txn{Puts: []*kvpb.Item{{Key: own}, {Key: end}}}},
		"condition":      {RoutingKey: own, Txn: &kvpb.Txn{Conditions: []*kvpb.Item{{Key: below}}}},
		"delete":         {RoutingKey: own, Txn: &kvpb.Txn{Deletes: [][]byte{below}}},
		"read":           {RoutingKey: own, Txn: &kvpb.Txn{ReadFrom: own, ReadTo: []byte("m\x00")}},
		"page":           {RoutingKey: own, Page: true, Txn: &kvpb.Txn{ReadFrom: below}},
	} {
		if resp, err := db.Do(t.Context(), req); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: got %v, %v; want InvalidArgument", name, resp, err)
		}
	}
}
