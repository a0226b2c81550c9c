package router_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/router/routertest"
)

// withSmallAccount returns a context whose response may take 8 MiB, and has that room already.
func withSmallAccount(t *testing.T, c *routertest.Cluster) context.Context {
	budget := memory.NewBudget(memory.MinLimit)
	account := budget.NewAccount(1 /* copies */)
	must(t, account.Await(c.Context(), budget.MaxResponse()))
	return memory.WithAccount(c.Context(), &account)
}

func TestLargeReadsCountsKeysOfWholeTransaction(t *testing.T) {
	type ops = []*pb.RequestOp
	get, two := readOp(&pb.RangeRequest{}), readOp(&pb.RangeRequest{RangeEnd: []byte{0}, Limit: 2})
	swap := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{PrevKv: true}}}
	take := &pb.RequestOp{
		Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{PrevKv: true}},
	}
	nested := &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Failure: ops{two, two}}}}
	for name, c := range map[string]struct {
		success, failure ops
		want             int
	}{
		"puts":               {slices.Repeat(ops{putOp("k", "v")}, 100), ops{get}, 0},
		"few in each branch": {ops{two, swap, take}, ops{nested}, 0},
		"gets":               {slices.Repeat(ops{get}, 5), nil, 5},
		"previous values":    {nil, ops{swap, swap, swap, take, take}, 5},
		"nested limits":      {ops{get, nested}, nil, 3},
	} {
		if got := router.LargeReads(&pb.TxnRequest{Success: c.success, Failure: c.failure}); len(got) != c.want {
			t.Errorf("%s: got %d reads, want %d", name, len(got), c.want)
		}
	}
}

func TestGetsOfSeveralRangesAreCharged(t *testing.T) {
	c, remote := newTxnCluster(t)
	req := &pb.TxnRequest{}
	for _, key := range []string{"0", "1"} {
		_, err := remote.Put(c.Context(), sharded, key, strings.Repeat("v", 1<<20))
		must(t, err)
		for range 5 {
			req.Success = append(req.Success, readOp(&pb.RangeRequest{Key: []byte(key)}))
		}
	}
	if _, err := remote.ReadTxn(withSmallAccount(t, c), sharded, req); !errors.Is(err, memory.ErrTooLarge) {
		t.Errorf("got %v, want %v", err, memory.ErrTooLarge)
	}
}

// failingReader fails every read with its error.
type failingReader struct{ err error }

func (r failingReader) Range(context.Context, base.KeyspaceID, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return nil, r.err
}

// A read of several ranges is throttled if their leaders keep changing. The command that follows might succeed, with a
// response of any size. A compacted revision, in contrast, may be in a branch that the command does not take.
func TestCommandIsRefusedIfItsReadsCannotBeMeasured(t *testing.T) {
	throttled := &base.Throttled{What: "read of several ranges"}
	account := memory.NewBudget(memory.MinLimit).NewAccount(1 /* copies */)
	ctx := memory.WithAccount(t.Context(), &account)
	reads := []*pb.RangeRequest{{Key: []byte{0}, RangeEnd: []byte{0}}}
	for readErr, want := range map[error]error{throttled: throttled, rpctypes.ErrGRPCCompacted: nil} {
		if got := router.ChargeReads(ctx, failingReader{readErr}, sharded, reads); got != want {
			t.Errorf("the read fails with %q: got %v, want %v", readErr, got, want)
		}
	}
}

func TestSortedReadIsChargedOnlyForPairsThatItKeeps(t *testing.T) {
	const ranges = 9
	c := routertest.New(t, 2, nil)
	c.Shard(ranges)
	for i := range ranges {
		_, err := c.Nodes[1].Put(c.Context(), sharded, fmt.Sprint(i), strings.Repeat("v", 1<<20))
		must(t, err)
	}
	req := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: 1, SortOrder: pb.RangeRequest_DESCEND}
	resp, err := c.Nodes[1].Range(withSmallAccount(t, c), sharded, req)
	must(t, err)
	if key := string(resp.Kvs[0].Key); key != "8" || !resp.More || resp.Count != ranges {
		t.Errorf("got key %s, more=%t and count %d; want 8, true and %d", key, resp.More, resp.Count, ranges)
	}
	req.Limit = 0
	if _, err := c.Nodes[1].Range(withSmallAccount(t, c), sharded, req); !errors.Is(err, memory.ErrTooLarge) {
		t.Errorf("without a limit: got %v, want %v", err, memory.ErrTooLarge)
	}
}
