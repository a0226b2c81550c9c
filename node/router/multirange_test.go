package router_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/raftgroup"
)

// checkSnapshot checks a read of writers' keys. Each writer writes the same number to one range after the other, so at
// any moment no range has a higher number than the one before it, and the last range is at most one behind the first.
func checkSnapshot(resp *pb.RangeResponse, writers, ranges int) error {
	seen := make(map[string]int)
	for _, kv := range resp.Kvs {
		n, err := strconv.Atoi(string(kv.Value))
		if err != nil {
			return err
		}
		seen[string(kv.Key)] = n
		if kv.ModRevision > resp.Header.Revision {
			return fmt.Errorf("%q of revision %d in a snapshot of revision %d",
				kv.Key, kv.ModRevision, resp.Header.Revision)
		}
	}
	for w := range writers {
		number := func(r int) int { return seen[fmt.Sprintf("%d/%d", r, w)] }
		for r := 1; r < ranges; r++ {
			if number(r) > number(r-1) {
				return fmt.Errorf("writer %d: range %d has %d, and range %d only %d", w, r, number(r), r-1, number(r-1))
			}
		}
		if first, last := number(0), number(ranges-1); first > last+1 {
			return fmt.Errorf("writer %d: range 0 has %d, and range %d only %d", w, first, ranges-1, last)
		}
	}
	return nil
}

// Reads of several ranges are consistent snapshots, and make progress although all ranges are written without a pause.
func TestSnapshotsAreConsistentUnderWrites(t *testing.T) {
	const ranges, writers, snapshots = 6, 6, 40
	c := routertest.New(t, 3, nil)
	c.Shard(ranges)
	node := func(i int) *routertest.Node { return c.Nodes[base.NodeID(1+i%3)] }
	ctx, cancel := context.WithCancel(c.Context())
	var wg sync.WaitGroup
	for i := range writers {
		wg.Go(func() {
			for n := 1; ctx.Err() == nil; n++ {
				for r := range ranges {
					_, err := node(i).Put(c.Context(), sharded, fmt.Sprintf("%d/%d", r, i), strconv.Itoa(n))
					if err != nil {
						t.Errorf("writer %d: %v", i, err)
						return
					}
				}
			}
		})
	}
	defer wg.Wait()
	defer cancel()
	for i := range snapshots {
		resp, err := node(i).Range(c.Context(), sharded, all)
		if err == nil {
			err = checkSnapshot(resp, writers, ranges)
		}
		if err != nil {
			t.Fatalf("snapshot %d: %v", i, err)
		}
	}
}

// A snapshot can be read again later, page by page and through any node, whatever is written in the meantime. The
// clocks of the nodes differ by hours.
func TestSnapshotDoesNotChange(t *testing.T) {
	const ranges, keys = 5, 4
	c := routertest.New(t, 3, nil)
	c.Shard(ranges)
	node := func(i int) *routertest.Node { return c.Nodes[base.NodeID(1+i%3)] }
	for id, n := range c.Nodes {
		n.ClockSkew.Store(-time.Hour.Microseconds() * int64(id))
	}
	for i := range ranges {
		for j := range keys {
			put(t, c, node(i), sharded, fmt.Sprintf("%d/%d", i, j), "old")
		}
	}
	first, err := node(2).Range(c.Context(), sharded, &pb.RangeRequest{Key: all.Key, RangeEnd: all.RangeEnd, Limit: 3})
	must(t, err)
	if len(first.Kvs) != 3 || !first.More || first.Count != ranges*keys {
		t.Fatalf("first page: %d of %d keys, more = %t; want 3 of %d, true",
			len(first.Kvs), first.Count, first.More, ranges*keys)
	}
	kvs := first.Kvs
	for more, page := true, 0; more; page++ {
		for i := range ranges {
			revision := put(t, c, node(i+page), sharded, fmt.Sprintf("%d/%d", i, page%keys), "new")
			if revision <= first.Header.Revision {
				t.Fatalf("a write after the snapshot of revision %d has revision %d", first.Header.Revision, revision)
			}
		}
		resp, err := node(page).Range(c.Context(), sharded, &pb.RangeRequest{
			Key: append(kvs[len(kvs)-1].Key, 0), RangeEnd: all.RangeEnd, Limit: 3, Revision: first.Header.Revision,
		})
		must(t, err)
		kvs, more = append(kvs, resp.Kvs...), resp.More
	}
	if len(kvs) != ranges*keys {
		t.Errorf("all pages have %d keys, want %d", len(kvs), ranges*keys)
	}
	for _, kv := range kvs {
		if string(kv.Value) != "old" {
			t.Errorf("%q = %q, which was written after the snapshot", kv.Key, kv.Value)
		}
	}
}

// The result for several ranges is sorted and limited as if they were one.
func TestSeveralRangesAreSortedAndLimited(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Shard(4)
	for i, key := range []string{"2/a", "0/a", "3/a", "1/a"} {
		put(t, c, c.Nodes[1], sharded, key, fmt.Sprint(9-i))
	}
	for _, test := range []struct {
		req  *pb.RangeRequest
		want string
	}{
		{&pb.RangeRequest{Limit: 2}, "0/a=8 1/a=6 more of 4"},
		{&pb.RangeRequest{Limit: 2, SortOrder: pb.RangeRequest_DESCEND}, "3/a=7 2/a=9 more of 4"},
		{&pb.RangeRequest{SortOrder: pb.RangeRequest_ASCEND, SortTarget: pb.RangeRequest_VALUE, KeysOnly: true},
			"1/a= 3/a= 0/a= 2/a= of 4"},
		{&pb.RangeRequest{CountOnly: true}, "of 4"},
		{&pb.RangeRequest{Serializable: true}, "0/a=8 1/a=6 2/a=9 3/a=7 of 4"},
		{&pb.RangeRequest{Key: []byte("1"), RangeEnd: []byte("3")}, "1/a=6 2/a=9 of 2"},
	} {
		if test.req.Key == nil {
			test.req.Key, test.req.RangeEnd = all.Key, all.RangeEnd
		}
		resp, err := c.Nodes[2].Range(c.Context(), sharded, test.req)
		must(t, err)
		got := ""
		for _, kv := range resp.Kvs {
			got += fmt.Sprintf("%s=%s ", kv.Key, kv.Value)
		}
		if resp.More {
			got += "more "
		}
		got += fmt.Sprintf("of %d", resp.Count)
		if got != test.want {
			t.Errorf("Range(%v) = %s, want %s", test.req, got, test.want)
		}
	}
	var throttled *base.Throttled
	_, err := c.Nodes[2].Range(c.Context(), sharded, &pb.RangeRequest{
		Key:      all.Key,
		RangeEnd: all.RangeEnd,
		Revision: 1 << 60,
	})
	if err == nil || errors.As(err, &throttled) {
		t.Errorf("Range() at a future revision = %v, want a final error", err)
	}
}

// blockRequest asks for a barrier of node 2 on the range that holds key.
func blockRequest(seq uint64, key string) *txn.ReadRequest {
	return &txn.ReadRequest{
		Kind: txn.Block,
		ID:   raftgroup.BarrierID{Began: 1, Node: 2, Seq: seq, Try: 1},
		Key:  []byte(key),
	}
}

// The barrier of a reader that crashed delays writes until it expires. Nothing passes through it afterwards.
func TestBarrierExpires(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Shard(2)
	n, ask := c.Nodes[2], blockRequest(1, "0")
	began := time.Now()
	grant, err := n.BlockWrites(c.Context(), sharded, ask)
	must(t, err)
	if grant.Node != 1 || string(grant.Descriptor.End) != "1" {
		t.Fatalf("%s granted a barrier on %v, want n1 and the first range", grant.Node, grant.Descriptor)
	}
	put(t, c, n, sharded, "0/a", "x")
	if took := time.Since(began); took < raftgroup.BarrierDuration/2 {
		t.Errorf("a write passed the barrier after %s, want at least %s", took, raftgroup.BarrierDuration/2)
	}
	bump := &txn.ReadRequest{
		Kind:     txn.BumpBlocked,
		ID:       ask.ID,
		Grant:    grant,
		Key:      grant.Descriptor.Start,
		Revision: 1,
	}
	var throttled *base.Throttled
	if err := n.BumpBlocked(c.Context(), bump); !errors.As(err, &throttled) {
		t.Errorf("BumpBlocked() after the barrier expired = %v, want a Throttled", err)
	}
}

// Writes continue as soon as a barrier is removed, on this node or another one.
func TestRemovedBarrierDelaysNoWrite(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Shard(2)
	n := c.Nodes[2]
	for i, key := range []string{"0", "1"} {
		put(t, c, n, sharded, key, "x")
		ask := blockRequest(uint64(i), key)
		began := time.Now()
		grant, err := n.BlockWrites(c.Context(), sharded, ask)
		must(t, err)
		var write sync.WaitGroup
		write.Go(func() { put(t, c, c.Nodes[1], sharded, key+"/a", "x") })
		n.UnblockWrites(&txn.ReadRequest{ID: ask.ID, Grant: grant})
		write.Wait()
		if took := time.Since(began); took > raftgroup.BarrierDuration-50*time.Millisecond {
			t.Errorf("a write of %q took %s although the barrier was removed", key, took)
		}
	}
}

// Only a BumpRevision passes through a barrier, and only if it comes from the node that set the barrier.
func TestOnlyOwnBumpPassesBarrier(t *testing.T) {
	const unblock = kvpb.RequestKind_REQUEST_KIND_UNBLOCK_WRITES
	c := routertest.New(t, 3, nil)
	c.Shard(3)
	ask := blockRequest(1, "0")
	grant, err := c.Nodes[2].BlockWrites(c.Context(), sharded, ask)
	must(t, err)
	pass := func(from base.NodeID, command []byte) error {
		id := &kvpb.BarrierID{BeganMicros: ask.ID.Began, Seq: ask.ID.Seq, Try: ask.ID.Try}
		body := routertest.Encode(&kvpb.UnblockWritesRequest{Id: id, Command: command})
		return c.Nodes[from].Call(c.Context(), 1, routertest.ShardedRange, unblock, body, &kvpb.BumpRevisionResponse{})
	}
	for _, command := range [][]byte{routertest.Encode(routertest.Put("0/a", "x")), {0xff}} {
		if err := pass(2, command); status.Code(err) != codes.InvalidArgument {
			t.Errorf("command %x at a barrier = %v, want InvalidArgument", command, err)
		}
	}
	bump := txn.ReadRequest{Kind: txn.BumpBlocked, Key: grant.Descriptor.Start, Revision: grant.Revision}
	var throttled *base.Throttled
	if err := pass(3, routertest.Encode(bump.Command(1))); !errors.As(err, &throttled) {
		t.Errorf("bump of n3 at a barrier of n2 = %v, want a Throttled", err)
	}
	must(t, pass(2, routertest.Encode(bump.Command(1))))
	for _, kind := range []kvpb.RequestKind{kvpb.RequestKind_REQUEST_KIND_BLOCK_WRITES, unblock} {
		err := c.Nodes[2].Call(c.Context(), 1, routertest.ShardedRange, kind,
			[]byte{0xff}, &kvpb.BumpRevisionResponse{})
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s with an invalid body = %v, want InvalidArgument", kind, err)
		}
	}
}

// A read of several ranges succeeds although responses are lost, and although a range was split since its descriptor
// was cached.
func TestSeveralRangesAreReadInSpiteOfFailures(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Shard(3)
	for i := range 3 {
		put(t, c, c.Nodes[1], sharded, fmt.Sprintf("%d/a", i), "x")
	}
	d := c.Nodes[1].Where(sharded, []byte("0")).Range
	cmd, err := apply.Split(d, []byte("0/b"), 200)
	must(t, err)
	_, err = c.Nodes[1].Write(c.Context(), sharded, d.Start, cmd)
	must(t, err)
	lost := 0
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.Responses == nil || m.To != 2 || lost == 3 {
			return routertest.Deliver
		}
		lost++
		return routertest.Break
	})
	resp, err := c.Nodes[2].Range(c.Context(), sharded, all)
	must(t, err)
	if len(resp.Kvs) != 3 || lost != 3 {
		t.Errorf("read %d keys while %d responses were lost, want 3 and 3", len(resp.Kvs), lost)
	}
}

// A request for a barrier that was not answered may still arrive, and replace an expired barrier of the same ID. So no
// bump may use that ID.
func TestUnansweredBarrierIsNotUsed(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Shard(2)
	var unanswered atomic.Pointer[kvpb.BarrierID]
	c.Intercept(func(m routertest.Message) routertest.Fate {
		for _, q := range m.Requests {
			block, bump := &kvpb.BlockWritesRequest{}, &kvpb.UnblockWritesRequest{}
			switch {
			case q.Kind == kvpb.RequestKind_REQUEST_KIND_BLOCK_WRITES && proto.Unmarshal(q.Body, block) == nil:
				if unanswered.CompareAndSwap(nil, block.Id) {
					return routertest.Break
				}
			case q.Kind == kvpb.RequestKind_REQUEST_KIND_UNBLOCK_WRITES && proto.Unmarshal(q.Body, bump) == nil:
				if len(bump.Command) > 0 && proto.Equal(bump.Id, unanswered.Load()) {
					t.Errorf("a bump uses barrier %v, for which a request was not answered", bump.Id)
				}
			}
		}
		return routertest.Deliver
	})
	_, err := c.Nodes[2].Range(c.Context(), sharded, all)
	must(t, err)
	if unanswered.Load() == nil {
		t.Error("the read requested no barrier")
	}
}

// A serializable read from a local replica succeeds at a revision that only another range has reached.
func TestSerializableReadAtRevisionOfOtherRange(t *testing.T) {
	c, n := newTxnCluster(t)
	put(t, c, n, sharded, "0", "x")
	put(t, c, n, sharded, "1a", "x")
	revision := put(t, c, n, sharded, "1a", "y")
	resp, err := c.Nodes[1].Range(c.Context(), sharded, &pb.RangeRequest{
		Key:          []byte("0"),
		Revision:     revision,
		Serializable: true,
	})
	must(t, err)
	if len(resp.Kvs) != 1 {
		t.Errorf("read %d keys, want 1", len(resp.Kvs))
	}
	_, err = c.Nodes[1].Range(c.Context(), sharded, &pb.RangeRequest{
		Key:          []byte("0"),
		Revision:     1 << 60,
		Serializable: true,
	})
	if !txn.IsFutureRevision(err) {
		t.Errorf("Range() at a future revision = %v, want it rejected as such", err)
	}
}
