package router_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/router/routertest"
)

// ranges is the service Ranges of a node. Its report has the node's ID as version.
type ranges struct {
	nodepb.UnimplementedRangesServer
	node *routertest.Node
}

func (s ranges) Report(context.Context, *kvpb.ReportRequest) (*kvpb.ReportResponse, error) {
	return &kvpb.ReportResponse{Version: uint64(s.node.ID)}, nil
}

func (s ranges) Assign(_ context.Context, req *nodepb.AssignRequest) (*kvpb.AssignResponse, error) {
	return &kvpb.AssignResponse{}, s.node.CheckLeads(base.RangeID(req.RangeId))
}

func newRangesCluster(t *testing.T, nodes int) *routertest.Cluster {
	return routertest.New(t, nodes, func(n *routertest.Node) {
		nodepb.RegisterRangesServer(&n.Services, ranges{node: n})
	})
}

// assign makes a unary call to the leader of the default range.
func assign(ctx context.Context, n *routertest.Node) (by base.NodeID, err error) {
	err = n.OnLeader(ctx, base.KeyspaceDefault, nil, func(ctx context.Context, l router.Leader) error {
		by = l.Node
		_, err := nodepb.NewRangesClient(l.Conn).Assign(ctx, &nodepb.AssignRequest{RangeId: l.Range.RangeId})
		return err
	})
	return by, err
}

// A call reaches its node, even if that is the caller's own node. A refusal is final, and is not mistaken for silence.
func TestConn(t *testing.T) {
	c := newRangesCluster(t, 2)
	for to := range c.Nodes {
		client := nodepb.NewRangesClient(c.Nodes[1].Conn(to))
		if resp, err := client.Report(c.Context(), &kvpb.ReportRequest{}); err != nil || resp.Version != uint64(to) {
			t.Errorf("report of %s = %v, %v; want version %d", to, resp, err, to)
		}
		if _, err := client.Align(c.Context(), &nodepb.AlignRequest{}); status.Code(err) != codes.Unimplemented {
			t.Errorf("unimplemented call to %s = %v, want Unimplemented", to, err)
		}
	}
	c.Disconnect(2)
	var notLeader *base.NotLeader
	_, err := nodepb.NewRangesClient(c.Nodes[1].Conn(2)).Report(c.Context(), &kvpb.ReportRequest{})
	if !errors.As(err, &notLeader) {
		t.Errorf("call to an unreachable node = %v, want a NotLeader", err)
	}
}

// A call to a leader is repeated if its request or its response is lost, and goes elsewhere if the node is silent.
func TestOnLeaderIsRepeated(t *testing.T) {
	silent := func(m routertest.Message) routertest.Fate {
		if m.To == 2 {
			return routertest.Lose
		}
		return routertest.Deliver
	}
	first := func(f func(routertest.Message) bool, fate routertest.Fate) func(routertest.Message) routertest.Fate {
		var done atomic.Bool
		return func(m routertest.Message) routertest.Fate {
			if f(m) && done.CompareAndSwap(false, true) {
				return fate
			}
			return routertest.Deliver
		}
	}
	for name, intercept := range map[string]func(routertest.Message) routertest.Fate{
		"request lost":  first(func(m routertest.Message) bool { return m.Call != nil }, routertest.Break),
		"response lost": first(func(m routertest.Message) bool { return m.Response != nil }, routertest.Break),
		"node silent":   silent,
	} {
		t.Run(name, func(t *testing.T) {
			c := newRangesCluster(t, 3)
			n := c.Nodes[3]
			n.Learn(routertest.RangeOn(base.RangeDefault, 6, 2, 1))
			c.Intercept(intercept)
			ctx, cancel := context.WithTimeout(c.Context(), base.RequestTimeout/2)
			defer cancel()
			if by, err := assign(ctx, n); err != nil || by != 1 {
				t.Errorf("call to the leader: served by %s, %v; want n1", by, err)
			}
			if got := c.Calls("Assign"); got < 2 {
				t.Errorf("the call was made %d times, want at least twice", got)
			}
		})
	}
}

// A call ends when the local replica learns of another leader, though the old one still answers pings.
func TestCallFollowsLeaderChange(t *testing.T) {
	c, leader := newReplicated(t)
	var follower *routertest.Node
	for id := base.NodeID(1); id <= 3; id++ {
		if id != leader.ID {
			follower = c.Nodes[id]
		}
	}
	c.Until("the follower knows the leader, and gets answers from it", func() bool {
		answers, _ := follower.Store.Answers(leader.ID)
		return answers && follower.Where(sharded, nil).Leader == leader.ID
	})
	var (
		calls    []base.NodeID
		handOver sync.WaitGroup
	)
	began := time.Now()
	err := follower.OnLeader(c.Context(), sharded, nil, func(ctx context.Context, l router.Leader) error {
		calls = append(calls, l.Node)
		if len(calls) > 1 {
			return nil
		}
		c.Intercept(func(m routertest.Message) routertest.Fate {
			if m.Call == nil {
				return routertest.Deliver
			}
			handOver.Go(func() { leader.Store.HandOver(c.Context()) })
			return routertest.Lose
		})
		_, err := nodepb.NewRangesClient(l.Conn).Report(ctx, &kvpb.ReportRequest{})
		return err
	})
	handOver.Wait()
	if got := c.Calls("Report"); got != 1 {
		t.Errorf("the old leader was called %d times, want once", got)
	}
	if err != nil || len(calls) < 2 || calls[0] != leader.ID || calls[1] == leader.ID {
		t.Errorf("called %v, %v; want the old leader %s, then the new one", calls, err, leader.ID)
	}
	if took := time.Since(began); took > base.RequestTimeout/2 {
		t.Errorf("the call left the old leader after %s, want it soon after the change", took)
	}
}
