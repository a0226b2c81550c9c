package inspect

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/router"
)

// lonelyNode is the node n1, which knows no other nodes, and whose reads all hang.
type lonelyNode struct {
	sysLeader    base.NodeID
	hasSys       bool
	asked, reads atomic.Int64
}

func (*lonelyNode) OwnRecord() *metapb.NodeRecord {
	return &metapb.NodeRecord{NodeId: 1, State: metapb.NodeState_NODE_STATE_ACTIVE}
}

func (n *lonelyNode) NodeStatus(context.Context, *clusterpb.NodeStatusRequest) (*clusterpb.NodeStatusResponse, error) {
	n.asked.Add(1)
	return &clusterpb.NodeStatusResponse{}, nil
}

func (*lonelyNode) Nodes() []*metapb.NodeRecord { return nil }
func (*lonelyNode) WantAllHealth(time.Duration) {}

func (n *lonelyNode) Health() ([]*metapb.NodeHealth, base.NodeID, time.Duration) {
	return nil, n.sysLeader, 0
}

func (n *lonelyNode) Where(base.KeyspaceID, []byte) router.Location {
	return router.Location{Local: n.hasSys}
}

func (n *lonelyNode) Range(ctx context.Context, _ base.KeyspaceID, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
	n.reads.Add(1)
	<-ctx.Done()
	return nil, ctx.Err()
}

func (n *lonelyNode) Page(
	ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest,
) (*pb.RangeResponse, []byte, error) {
	resp, err := n.Range(ctx, ks, req)
	return resp, nil, err
}

func (n *lonelyNode) inspector() *Inspector {
	noDelay := func() time.Duration { return 0 }
	return New(Config{
		Self: n, Members: n, Router: n, RoundTrip: noDelay, Timeout: time.Second, Fanout: 1,
		UnixMicros: func() int64 { return time.Now().UnixMicro() },
	})
}

func TestPlainStatusReadsNoRecords(t *testing.T) {
	n := &lonelyNode{}
	got := n.inspector().Inspect(t.Context(), Request{}).Cluster.Status
	if got.Diagnosis != nil || n.asked.Load() != 1 || n.reads.Load() != 0 {
		t.Errorf("got %v after %d requests and %d reads, want no diagnosis, one request and no read",
			got, n.asked.Load(), n.reads.Load())
	}
}

func TestScrapesNeitherWaitNorMultiplyRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := &lonelyNode{sysLeader: 1}
		c := NewCounter(n.inspector())
		c.Start()
		defer c.Stop()
		time.Sleep(time.Hour)
		start := time.Now()
		for range 100 {
			if got := c.Scrape().Problems; got != nil || time.Since(start) > 0 {
				t.Fatalf("first scrapes: got %v after %s, want nothing at once", got, time.Since(start))
			}
			synctest.Wait()
		}
		time.Sleep(countInterval)
		got := c.Scrape().Problems
		if got[clusterpb.ProblemKind_PROBLEM_KIND_UNCHECKED] != 1 || n.asked.Load() != 2 { // status and replicas
			t.Errorf("got %v after %d requests, want the unread records as a problem after two", got, n.asked.Load())
		}
		time.Sleep(time.Hour)
		if got := c.Scrape().Problems; got != nil {
			t.Errorf("after an hour without scrapes: got %v, want nothing", got)
		}
	})
}

func TestFewNodesCountProblems(t *testing.T) {
	for n, want := range map[*lonelyNode]bool{
		{sysLeader: 1, hasSys: true}: true,
		{sysLeader: 2, hasSys: true}: false,
		{hasSys: true}:               true,
		{}:                           false,
	} {
		if got := NewCounter(n.inspector()).isResponsible(); got != want {
			t.Errorf("leader %s, replica of sys: %t: got %t, want %t", n.sysLeader, n.hasSys, got, want)
		}
	}
}
