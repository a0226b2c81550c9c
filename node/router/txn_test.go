package router_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/node/router/routertest"
)

// newTxnCluster returns a cluster with the ranges of "0", "1" and "2" on three nodes, and a fourth node without a
// range.
func newTxnCluster(t *testing.T) (*routertest.Cluster, *routertest.Node) {
	c := routertest.New(t, 4, nil)
	c.Shard(3)
	return c, c.Nodes[4]
}

func putOp(key, value string) *pb.RequestOp {
	return &pb.RequestOp{
		Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}},
	}
}

func readOp(req *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: req}}
}

func putAll(value string, keys ...string) *pb.TxnRequest {
	req := &pb.TxnRequest{}
	for _, key := range keys {
		req.Success = append(req.Success, putOp(key, value))
	}
	return req
}

func transact(ctx context.Context, n *routertest.Node, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	m, err := n.Write(ctx, sharded, eval.FirstKey(req), &kvpb.Command{
		Body: &kvpb.Command_Txn{Txn: routertest.Encode(req)},
	})
	resp, _ := m.(*pb.TxnResponse)
	return resp, err
}

// values returns the values of all keys, in key order.
func values(t *testing.T, c *routertest.Cluster, n *routertest.Node) (s string) {
	t.Helper()
	resp, err := n.Range(c.Context(), sharded, all)
	must(t, err)
	for _, kv := range resp.Kvs {
		s += string(kv.Value)
	}
	return s
}

// unfinished returns the number of intents and of records in the ranges of newTxnCluster.
func unfinished(c *routertest.Cluster) (intents, records int) {
	for i := range 3 {
		v := c.Nodes[base.NodeID(1+i)].Store.View(routertest.ShardedRange + base.RangeID(i))
		records += len(v.Records.GetRecords())
		if v.Intents != nil {
			intents++
		}
	}
	return intents, records
}

func awaitFinished(c *routertest.Cluster) {
	c.Until("no intent or record is left", func() bool {
		intents, records := unfinished(c)
		return intents+records == 0
	})
}

func isAmbiguous(err error) bool {
	_, ok := errors.AsType[*base.Ambiguous](err)
	return ok
}

// All writes of a transaction have one revision, and later ones in its ranges a higher one, although the clocks differ
// by hours.
func TestTxnHasOneRevision(t *testing.T) {
	c, coordinator := newTxnCluster(t)
	c.Nodes[2].ClockSkew.Store(time.Hour.Microseconds())
	before := put(t, c, c.Nodes[2], sharded, "1a", "old")
	resp, err := transact(c.Context(), coordinator, putAll("x", "0a", "1a", "2a"))
	must(t, err)
	revision := resp.Header.Revision
	for at, want := range map[int64]string{revision - 1: "[old]", revision: "[x x x]"} {
		then, err := c.Nodes[2].Range(c.Context(), sharded, &pb.RangeRequest{
			Key:      all.Key,
			RangeEnd: all.RangeEnd,
			Revision: at,
		})
		must(t, err)
		var got []string
		for _, kv := range then.Kvs {
			got = append(got, string(kv.Value))
		}
		if fmt.Sprint(got) != want {
			t.Errorf("values at revision %d = %s, want %s", at, got, want)
		}
	}
	if after := put(t, c, c.Nodes[3], sharded, "2b", "y"); before >= revision || revision >= after {
		t.Errorf("revisions of a put, a transaction and a put = %d, %d, %d; want ascending ones",
			before, revision, after)
	}
}

func TestDeletionOverRanges(t *testing.T) {
	c, coordinator := newTxnCluster(t)
	for _, key := range []string{"0a", "0b", "1a", "2a", "2b"} {
		put(t, c, coordinator, sharded, key, key)
	}
	req := &pb.DeleteRangeRequest{Key: []byte("0b"), RangeEnd: []byte("2b"), PrevKv: true}
	m, err := coordinator.Write(c.Context(), sharded, req.Key, &kvpb.Command{
		Body: &kvpb.Command_DeleteRange{DeleteRange: routertest.Encode(req)},
	})
	must(t, err)
	if resp := m.(*pb.DeleteRangeResponse); resp.Deleted != 3 || len(resp.PrevKvs) != 3 ||
		values(t, c, coordinator) != "0a2b" {
		t.Errorf("response = %v, values = %s; want three deleted keys, and 0a2b", resp, values(t, c, coordinator))
	}
}

// Software transactional memory reads one range at a revision that it got from another.
func TestTxnReadsAtRevisionOfOtherRange(t *testing.T) {
	c, coordinator := newTxnCluster(t)
	put(t, c, coordinator, sharded, "2a", "old")
	at := put(t, c, coordinator, sharded, "0a", "later")
	resp, err := coordinator.ReadTxn(c.Context(), sharded, &pb.TxnRequest{
		Success: []*pb.RequestOp{readOp(&pb.RangeRequest{Key: []byte("2a"), Revision: at})},
	})
	if err != nil || resp.Responses[0].GetResponseRange().Count != 1 {
		t.Errorf("ReadTxn() = %v, %v; want the key", resp, err)
	}
}

func TestTxnInOneRangeIsOneCommand(t *testing.T) {
	c, coordinator := newTxnCluster(t)
	before := c.Requests(propose, read)
	_, err := transact(c.Context(), coordinator, putAll("x", "1a", "1b"))
	if got := c.Requests(propose, read) - before; err != nil || got != 1 {
		t.Errorf("got %d requests, %v; want one", got, err)
	}
}

func TestTxnOverTooManyRangesIsRefused(t *testing.T) {
	c, coordinator := newTxnCluster(t)
	for i := range 10_000 {
		coordinator.Learn(&metapb.RangeDescriptor{
			RangeId:       uint64(1000 + i),
			KeyspaceId:    uint64(sharded),
			Generation:    2,
			Start:         fmt.Appendf(nil, "2%05d", i),
			End:           fmt.Appendf(nil, "2%05d", i+1),
			Replicas:      []*metapb.Replica{{ReplicaId: 1, NodeId: 3, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}},
			NextReplicaId: 2,
		})
	}
	before := c.Requests(propose)
	_, err := coordinator.Write(c.Context(), sharded, []byte("200000"), &kvpb.Command{Body: &kvpb.Command_DeleteRange{
		DeleteRange: routertest.Encode(&pb.DeleteRangeRequest{Key: []byte("200000"), RangeEnd: []byte("210000")}),
	}})
	if sent := c.Requests(propose) - before; !errors.Is(err, txn.ErrTooManyRanges) || sent != 0 {
		t.Errorf("got %v after %d commands, want %v after none", err, sent, txn.ErrTooManyRanges)
	}
}

// Transactions that name the same ranges in opposite orders all finish. No transaction, reader or writer of a single
// key starves, or sees half of a transaction.
func TestContendedTxnsMakeProgress(t *testing.T) {
	c, _ := newTxnCluster(t)
	orders := [][]string{{"0a", "1a", "2a"}, {"2a", "1a", "0a"}, {"2b", "1b"}, {"0c", "2c"}}
	ctx, cancel := context.WithCancel(c.Context())
	var done [4]atomic.Int64
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	for i := range 2 * len(orders) {
		wg.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				_, err := transact(ctx, c.Nodes[base.NodeID(1+i%4)], putAll(fmt.Sprint(i, n), orders[i/2]...))
				if err == nil {
					done[i/2].Add(1)
				}
			}
		})
	}
	for i := range 20 {
		n := c.Nodes[base.NodeID(1+i%4)]
		put(t, c, n, sharded, "1b", "alone")
		_, err := n.Get(c.Context(), sharded, "1a")
		must(t, err)
		resp, err := n.Range(c.Context(), sharded, all)
		must(t, err)
		got := map[string]string{}
		for _, kv := range resp.Kvs {
			got[string(kv.Key)] = string(kv.Value)
		}
		if got["0a"] != got["1a"] || got["0a"] != got["2a"] || got["0c"] != got["2c"] {
			t.Fatalf("a read has half of a transaction: %v", got)
		}
	}
	for i := range done {
		c.Until(fmt.Sprint("transactions of ", orders[i], " succeed"), func() bool { return done[i].Load() >= 5 })
	}
}

// An intent holds up the keys that it locks, and no others.
func TestOnlyLockedKeysWait(t *testing.T) {
	c, n := newTxnCluster(t)
	id, start := &kvpb.TxnID{Node: 9, Seq: 1}, []byte("1")
	part := &pb.TxnRequest{
		Success: []*pb.RequestOp{putOp("1written", "new"), readOp(&pb.RangeRequest{Key: []byte("1read")})},
	}
	m, err := n.Write(c.Context(), sharded, start, &kvpb.Command{
		Body: &kvpb.Command_TxnPrepare{TxnPrepare: &kvpb.TxnPrepare{
			Id:             id,
			Anchor:         start,
			Start:          start,
			End:            []byte("2"),
			Part:           routertest.Encode(part),
			PatienceMicros: time.Hour.Microseconds(),
		}},
	})
	must(t, err)
	ceiling := m.(*kvpb.TxnPrepareResponse).Ceiling
	if revision := put(t, c, n, sharded, "1other", "x"); revision >= ceiling {
		t.Errorf("a put of another key has revision %d, want one below %d", revision, ceiling)
	}
	for _, key := range []string{"1other", "1read"} {
		_, err := n.Get(c.Context(), sharded, key)
		must(t, err)
	}
	before := c.Requests(propose, read)
	var wg sync.WaitGroup
	wg.Go(func() {
		if got, err := n.Get(c.Context(), sharded, "1written"); err != nil || got != "new" {
			t.Errorf("Get() = %q, %v; want the transaction's value", got, err)
		}
	})
	wg.Go(func() {
		if revision, err := n.Put(c.Context(), sharded, "1read", "x"); err != nil || revision <= ceiling {
			t.Errorf("Put() = %d, %v; want a revision after the transaction's %d", revision, err, ceiling)
		}
	})
	c.Until("both requests are sent", func() bool { return c.Requests(propose, read) >= before+2 })
	put(t, c, n, sharded, "1other", "behind them")
	_, err = n.Write(c.Context(), sharded, start, &kvpb.Command{
		Body: &kvpb.Command_TxnResolve{TxnResolve: &kvpb.TxnResolve{
			Id: id, Key: start, Outcome: &kvpb.TxnOutcome{Revision: ceiling, Ops: []uint32{0}},
		}},
	})
	must(t, err)
	wg.Wait()
}

// A transaction has committed in its anchor range. A read of its other ranges must include its writes, although none of
// those ranges has reached its revision.
func TestReadOverRangesWaitsForIntent(t *testing.T) {
	c, n := newTxnCluster(t)
	id, anchor, other := &kvpb.TxnID{Node: 9, Seq: 1}, []byte("0"), []byte("1")
	outcome := &kvpb.TxnOutcome{Ops: []uint32{0}}
	for _, p := range []*kvpb.TxnPrepare{
		{
			Start:          anchor,
			End:            other,
			Part:           routertest.Encode(putAll("x", "0a")),
			PatienceMicros: time.Hour.Microseconds(),
		},
		{
			Start:          other,
			End:            []byte("2"),
			Part:           routertest.Encode(putAll("x", "1a")),
			PatienceMicros: time.Hour.Microseconds(),
		},
	} {
		p.Id, p.Anchor = id, anchor
		m, err := n.Write(c.Context(), sharded, p.Start, &kvpb.Command{Body: &kvpb.Command_TxnPrepare{TxnPrepare: p}})
		must(t, err)
		outcome.Revision = max(outcome.Revision, m.(*kvpb.TxnPrepareResponse).Ceiling)
	}
	_, err := n.Write(c.Context(), sharded, anchor, &kvpb.Command{
		Body: &kvpb.Command_TxnResolve{TxnResolve: &kvpb.TxnResolve{
			Id: id, Key: anchor, Outcome: outcome, Others: [][]byte{other},
		}},
	})
	must(t, err)
	// Until the record is recovered.
	resp, err := n.Range(c.Context(), sharded, &pb.RangeRequest{Key: other, RangeEnd: []byte("3")})
	if err != nil || len(resp.Kvs) != 1 {
		t.Errorf("Range() = %v, %v; want the transaction's key", resp, err)
	}
}

// commandsOf returns the commands that a message proposes.
func commandsOf(m routertest.Message) (cmds []*kvpb.Command) {
	for _, q := range m.Requests {
		if cmd := new(kvpb.Command); q.Kind == propose && proto.Unmarshal(q.Body, cmd) == nil {
			cmds = append(cmds, cmd)
		}
	}
	return cmds
}

// A client that goes away before the commit learns that nothing was written.
func TestClientLeavesBeforeCommit(t *testing.T) {
	c, coordinator := newTxnCluster(t)
	ctx, leave := context.WithCancel(c.Context())
	defer leave()
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.To == 3 && len(commandsOf(m)) > 0 {
			leave()
		}
		return routertest.Deliver
	})
	if _, err := transact(ctx, coordinator, putAll("x", "0a", "2a")); !errors.Is(err, context.Canceled) ||
		isAmbiguous(err) {
		t.Errorf("got %v, want a certain %v", err, context.Canceled)
	}
	if got := values(t, c, c.Nodes[1]); got != "" {
		t.Errorf("values = %q, want none", got)
	}
	awaitFinished(c)
}
