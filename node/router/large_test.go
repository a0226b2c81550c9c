package router_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/node/router/routertest"
)

// A small transaction asks for a large value many times. It gets no response, and its writes are complete.
func TestResponsesOfTransactionsAreBounded(t *testing.T) {
	const valueBytes = 1 << 20
	c, remote := newTxnCluster(t)
	leader := c.Nodes[1]
	_, err := leader.Put(c.Context(), sharded, "0", strings.Repeat("v", valueBytes))
	must(t, err)
	reads := slices.Repeat([]*pb.RequestOp{readOp(&pb.RangeRequest{Key: []byte("0")})},
		eval.MaxTxnReadBytes/valueBytes+2)
	for _, x := range []struct {
		name string
		via  base.NodeID
		key  string // the key that the transaction writes after its reads, if any
	}{
		{"read on the leader", leader.ID, ""},
		{"write on the leader", leader.ID, "0a"},
		{"write to two ranges", leader.ID, "1a"},
		{"forwarded read", remote.ID, ""},
		{"forwarded write", remote.ID, "0b"},
	} {
		n, req := c.Nodes[x.via], &pb.TxnRequest{Success: slices.Clip(reads)}
		if x.key == "" {
			want := eval.ErrResponseTooLarge
			if n == remote {
				want = memory.ErrTooLarge // the serving node's budget ends the read first
			}
			if _, err := n.ReadTxn(c.Context(), sharded, req); !errors.Is(err, want) {
				t.Errorf("%s: got %v, want %v", x.name, err, want)
			}
			continue
		}
		req.Success = append(req.Success, putOp(x.key, "written"))
		if _, err := transact(c.Context(), n, req); !errors.As(err, new(*base.Ambiguous)) {
			t.Errorf("%s: got %v, want an unknown outcome", x.name, err)
		}
		if got, err := n.Get(c.Context(), sharded, x.key); got != "written" || err != nil {
			t.Errorf("%s: got the value %q, %v; want the written one", x.name, got, err)
		}
	}
	both := &pb.TxnRequest{Success: append(slices.Clip(reads), readOp(&pb.RangeRequest{Key: []byte("1a")}))}
	for _, n := range []base.NodeID{leader.ID, remote.ID} {
		_, err := c.Nodes[n].ReadTxn(c.Context(), sharded, both)
		if !errors.Is(err, eval.ErrResponseTooLarge) || errors.As(err, new(*base.Ambiguous)) {
			t.Errorf("read of two ranges through %s: got %v, want %v", n, err, eval.ErrResponseTooLarge)
		}
	}
}

// Reads have no size limit, but some propose commands with their keys. An entry that fits no frame would never commit,
// nor would any later one.
func TestCommandThatFitsNoFrameIsRefused(t *testing.T) {
	key := []byte(strings.Repeat("0", base.MaxFrameBytes))
	for name, read := range map[string]func(context.Context, *routertest.Node) error{
		"transaction": func(ctx context.Context, n *routertest.Node) error {
			ops := []*pb.RequestOp{readOp(&pb.RangeRequest{Key: key}), readOp(&pb.RangeRequest{Key: []byte("1")})}
			_, err := n.ReadTxn(ctx, sharded, &pb.TxnRequest{Success: ops})
			return err
		},
		"future revision": func(ctx context.Context, n *routertest.Node) error {
			_, err := n.Range(ctx, sharded, &pb.RangeRequest{Key: key, Revision: 1 << 60})
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			c, _ := newTxnCluster(t)
			leader := c.Nodes[1]
			if err := read(c.Context(), leader); !errors.Is(err, rpctypes.ErrGRPCRequestTooLarge) {
				t.Fatalf("got %v, want %v", err, rpctypes.ErrGRPCRequestTooLarge)
			}
			_, err := leader.Put(c.Context(), sharded, "0", "v")
			must(t, err)
		})
	}
}

// A leader refuses large writes while its store lags, and is slow when it accepts them again. A write that has waited
// for long must be refused, because a late attempt would time out with an unknown outcome.
func TestThrottledWriteIsNotRepeatedShortlyBeforeItsDeadline(t *testing.T) {
	const writeTime = 2 * time.Second
	for _, x := range []struct {
		name        string
		lag         time.Duration
		wantRefusal bool
	}{
		{"short lag", 2 * time.Second, false},
		{"long lag", base.RequestTimeout - writeTime, true},
	} {
		t.Run(x.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				lagEnd := time.Now().Add(x.lag)
				lags := func() bool { return time.Now().Before(lagEnd) }
				c := routertest.New(t, 2, func(n *routertest.Node) { n.Budget.Requests().PauseWhile(lags) })
				c.Intercept(func(m routertest.Message) routertest.Fate {
					if !lags() && len(m.Requests) > 0 && m.Requests[0].Kind == propose {
						<-time.After(writeTime)
					}
					return routertest.Deliver
				})

				ctx, cancel := context.WithTimeout(t.Context(), base.RequestTimeout)
				defer cancel()
				_, err := c.Nodes[2].Put(ctx, base.KeyspaceDefault, "a", strings.Repeat("v", 1<<20))
				<-time.After(base.RequestTimeout) // lets an attempt that is still under way take effect

				if !x.wantRefusal {
					must(t, err)
					return
				}
				if _, ok := err.(*base.Throttled); !ok {
					t.Fatalf("Put() = %v, want a Throttled", err)
				}
				expectValue(t, c, c.Nodes[1], "a", "")
			})
		})
	}
}
