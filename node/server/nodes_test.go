package server

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/inspect"
	"github.com/cairndb/cairn/node/sysrecords"
)

// ownClient marks requests as those of Cairn's own client.
func ownClient(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, base.RouteHeader, "0.0")
}

// TestListNodes: the records come from `sys`, with the latest health report, whose times include its age. Old reports
// are omitted.
func TestListNodes(t *testing.T) {
	n := newFakeNode()
	stored := &metapb.NodeRecord{NodeId: 2, Address: "h2:1", State: metapb.NodeState_NODE_STATE_SUSPECT}
	raw, err := proto.Marshal(stored)
	if err != nil {
		t.Fatal(err)
	}
	n.sys = []*mvccpb.KeyValue{{Key: sysrecords.NodeKey(2), Value: raw}}
	n.health = []*metapb.NodeHealth{
		{NodeId: 2, HeardMicros: 5, SuspectedMicros: 7, Why: "it is silent"},
		{NodeId: 3, HeardMicros: -1},
	}
	n.healthBy, n.healthAge = 1, time.Second
	cl := clusterpb.NewClusterClient(serveFake(t, n))
	resp, err := cl.ListNodes(t.Context(), &clusterpb.ListNodesRequest{})
	want := &clusterpb.ListNodesResponse{ToldBy: 1, Nodes: []*clusterpb.NodeInfo{
		{
			Record: stored,
			Health: &metapb.NodeHealth{
				NodeId:          2,
				HeardMicros:     1_000_005,
				SuspectedMicros: 1_000_007,
				Why:             "it is silent",
			},
		},
	}}
	if err != nil || !proto.Equal(resp, want) {
		t.Errorf("got  %v, %v\nwant %v", resp, err, want)
	}
	if got := n.health[0].HeardMicros; got != 5 {
		t.Errorf("the node's own report was modified: HeardMicros is %d, want 5", got)
	}

	n.healthAge = inspect.MaxHealthAge + time.Millisecond
	resp, err = cl.ListNodes(t.Context(), &clusterpb.ListNodesRequest{})
	if err != nil || resp.ToldBy != 0 || len(resp.Nodes) != 1 || resp.Nodes[0].Health != nil {
		t.Errorf("old health report: got %v, %v; want one node without health", resp, err)
	}

	n.err = &base.NotLeader{Range: base.RangeSys}
	n.records = []*metapb.NodeRecord{{NodeId: 9}}
	resp, err = cl.ListNodes(t.Context(), &clusterpb.ListNodesRequest{})
	if err != nil || len(resp.Nodes) != 1 || resp.Nodes[0].Record.NodeId != 9 || !resp.Remembered {
		t.Errorf("without `sys`: got %v, %v; want n9, which the node remembers", resp, err)
	}
}

// TestRequestsWaitForService: client requests wait until a node that has just started may serve. Those of Cairn's own
// client fail at once.
func TestRequestsWaitForService(t *testing.T) {
	n := newFakeNode()
	n.response = &pb.PutResponse{}
	n.fence.Store(&base.Fenced{Reason: "n1 has just started"})
	waiting, served := make(chan struct{}, 1), make(chan struct{})
	n.awaitService = func(ctx context.Context) error {
		waiting <- struct{}{}
		select {
		case <-served:
			return nil
		case <-ctx.Done():
			return n.CheckServing()
		}
	}
	conn := serveFake(t, n)
	kv, put := pb.NewKVClient(conn), &pb.PutRequest{Key: []byte("k")}
	if _, err := kv.Put(ownClient(t.Context()), put); !unavailable(err, "n1 has just started") || len(waiting) > 0 {
		t.Errorf("Put of Cairn's own client: got %v, waited %d times; want Unavailable at once", err, len(waiting))
	}
	done := make(chan error, 1)
	go func() { _, err := kv.Put(t.Context(), put); done <- err }()
	<-waiting
	close(served)
	if err := <-done; err != nil {
		t.Errorf("Put that waited: got %v, want no error", err)
	}
	if _, err := pb.NewMaintenanceClient(conn).Status(t.Context(), &pb.StatusRequest{}); err != nil {
		t.Errorf("Status after that: got %v, want no error", err)
	}
}

func TestRequestsWaitLongerForNewCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newFakeNode()
		n.fence.Store(&base.Fenced{Reason: "n1 has just started"})
		n.awaitService = func(ctx context.Context) error {
			<-ctx.Done()
			return n.CheckServing()
		}
		s := newServer(t, n, Config{})
		for founding, want := range map[bool]time.Duration{false: fenceWait, true: joinWait} {
			n.founding = founding
			start := time.Now()
			if err := s.awaitService(t.Context(), pb.KV_Put_FullMethodName); err == nil || time.Since(start) != want {
				t.Errorf("founding %t: got %v after %s, want an error after %s", founding, err, time.Since(start), want)
			}
		}
	})
}

// TestFencedNode: a fenced node refuses clients with the reason, and still responds to other nodes and operators.
func TestFencedNode(t *testing.T) {
	n := newFakeNode()
	n.response = &pb.PutResponse{}
	const reason = "n1 was held to be failed; it announces itself again"
	n.fence.Store(&base.Fenced{Reason: reason})
	ctx, conn := t.Context(), serveFake(t, n)
	cl, kv := clusterpb.NewClusterClient(conn), pb.NewKVClient(conn)
	for method, call := range map[string]func() error{
		"Put": func() error { _, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("k")}); return err },
		"Range": func() error {
			_, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true})
			return err
		},
		"RangeStream": func() error {
			s, err := kv.RangeStream(ctx, &pb.RangeRequest{Key: []byte("k")})
			if err == nil {
				_, err = s.Recv()
			}
			return err
		},
		"MemberList": func() error {
			_, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{})
			return err
		},
		"ListKeyspaces": func() error {
			_, err := cl.ListKeyspaces(ctx, &clusterpb.ListKeyspacesRequest{})
			return err
		},
	} {
		if err := call(); !unavailable(err, reason) {
			t.Errorf("%s: got %v, want Unavailable: %s", method, err, reason)
		}
	}
	if len(n.commands)+len(n.reads) > 0 {
		t.Errorf("the router received %v and %v, want nothing", n.commands, n.reads)
	}
	_, err := kv.Put(ownClient(ctx), &pb.PutRequest{Key: []byte("k")})
	want := &clusterpb.Failure{Kind: clusterpb.FailureKind_FAILURE_KIND_NOT_DONE, Fenced: true}
	if d := status.Convert(err).Details(); len(d) != 1 || !proto.Equal(d[0].(*clusterpb.Failure), want) {
		t.Errorf("details for Cairn's own client: got %v, want %v", d, want)
	}
	for method, call := range map[string]func() error{
		"Identity":   func() error { _, err := cl.Identity(ctx, &clusterpb.IdentityRequest{}); return err },
		"Announce":   func() error { _, err := cl.Announce(ctx, &clusterpb.AnnounceRequest{}); return err },
		"NodeStatus": func() error { _, err := cl.NodeStatus(ctx, &clusterpb.NodeStatusRequest{}); return err },
		"ListNodes":  func() error { _, err := cl.ListNodes(ctx, &clusterpb.ListNodesRequest{}); return err },
	} {
		if err := call(); err != nil {
			t.Errorf("%s: got %v, want no error", method, err)
		}
	}
	n.fence.Store(nil)
	if _, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("k")}); err != nil {
		t.Errorf("Put after the node was admitted again: got %v, want no error", err)
	}
}

// TestRefusalBeforeHandlerIsNotDone: Cairn's own client may send a call of several steps to another node if the first
// step has not started.
func TestRefusalBeforeHandlerIsNotDone(t *testing.T) {
	n := newFakeNode()
	n.fence.Store(&base.Fenced{Reason: "n1 has just started"})
	ctx, conn := ownClient(t.Context()), serveFake(t, n)
	_, grant := pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 5})
	_, create := clusterpb.NewClusterClient(conn).CreateKeyspace(ctx, &clusterpb.CreateKeyspaceRequest{Name: "x"})
	want := &clusterpb.Failure{Kind: clusterpb.FailureKind_FAILURE_KIND_NOT_DONE, Fenced: true}
	for method, err := range map[string]error{"LeaseGrant": grant, "CreateKeyspace": create} {
		if d := status.Convert(err).Details(); len(d) != 1 || !proto.Equal(d[0].(*clusterpb.Failure), want) {
			t.Errorf("%s: got details %v, want %v", method, d, want)
		}
	}
}
