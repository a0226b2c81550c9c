package eval_test

import (
	"testing"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
)

// Small commands that each return a large value lose their responses and events at the limit, but all take effect.
func TestResponsesOfOneBatchAreLimited(t *testing.T) {
	const commands, valueBytes, fitting = 10, 100_000, 3
	key, end := []byte("k"), []byte("l")
	put := func(r *pb.PutRequest) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
	}
	del := func(end []byte) *pb.RequestOp {
		r := &pb.DeleteRangeRequest{Key: key, RangeEnd: end, PrevKv: true}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}}
	}
	get := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key, RangeEnd: end}}}
	for name, ops := range map[string][]*pb.RequestOp{
		"put":         {put(&pb.PutRequest{Key: key, PrevKv: true})},
		"delete key":  {del(nil)},
		"delete span": {del(end)},
		"read":        {get, put(&pb.PutRequest{Key: key})},
	} {
		t.Run(name, func(t *testing.T) {
			body, err := proto.Marshal(&pb.TxnRequest{Success: ops})
			if err != nil {
				t.Fatal(err)
			}
			batch := engine.NewMem().NewIndexedBatch()
			defer batch.Close()
			applier, env, answered := eval.NewApplier(batch), newEnv(base.KeyspaceDefault), 0
			defer applier.Close()
			applier.LimitResponses(fitting*valueBytes + valueBytes/2)
			env.WantResponse, env.WantPrev, env.Events = true, true, new([]eval.Event)
			for range commands {
				if _, err := applier.Put(env, key, make([]byte, valueBytes)); err != nil {
					t.Fatal(err)
				}
				if _, err := applier.Apply(env, &kvpb.Command{Body: &kvpb.Command_Txn{Txn: body}}); err != nil {
					t.Fatal(err)
				}
				if !env.ResponseTooLarge {
					answered++
				}
			}
			if answered != fitting || !env.EventsOmitted || env.Counters.Revision != 1+2*commands {
				t.Errorf("got %d responses, EventsOmitted=%t and revision %d; want %d, true and %d",
					answered, env.EventsOmitted, env.Counters.Revision, fitting, 1+2*commands)
			}
		})
	}
}

func TestOneResponseTakesAtMostHalfOfLimit(t *testing.T) {
	const valueBytes = 100_000
	batch := engine.NewMem().NewIndexedBatch()
	defer batch.Close()
	applier, env := eval.NewApplier(batch), newEnv(base.KeyspaceDefault)
	defer applier.Close()
	applier.LimitResponses(valueBytes * 3 / 2)
	env.WantResponse = true
	body, err := proto.Marshal(&pb.PutRequest{Key: []byte("k"), Value: make([]byte, valueBytes), PrevKv: true})
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []bool{false, true} { // only the second put has a previous value
		_, err := applier.Apply(env, &kvpb.Command{Body: &kvpb.Command_Put{Put: body}})
		if err != nil || env.ResponseTooLarge != want {
			t.Errorf("got ResponseTooLarge=%t and %v, want %t", env.ResponseTooLarge, err, want)
		}
	}
}
