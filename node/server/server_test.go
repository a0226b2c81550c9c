package server

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/node/membership"
)

// TestNodeWithoutCluster: a node that waits for `cairn init` answers only what forms a cluster. Everything else fails
// at once, with the next step.
func TestNodeWithoutCluster(t *testing.T) {
	n := newFakeNode()
	n.id.ClusterID, n.id.NodeID = 0, 0
	n.notMember = func() error { return membership.ErrNotInitialised }
	s, ctx := newServer(t, n, Config{}), t.Context()
	conn := connect(t, s, listen(t))
	cl, kv := clusterpb.NewClusterClient(conn), pb.NewKVClient(conn)

	if id, err := cl.Identity(ctx, &clusterpb.IdentityRequest{}); err != nil ||
		id.ClusterId != 0 || len(id.StoreUuid) != 16 {
		t.Errorf("Identity: got %v, %v; want a store uuid and no cluster", id, err)
	}
	if resp, err := cl.Init(ctx, &clusterpb.InitRequest{}); err != nil || resp.ClusterId != 9 {
		t.Errorf("Init: got %v, %v; want cluster 9", resp, err)
	}
	if resp, err := cl.Consent(ctx, &clusterpb.ConsentRequest{}); err != nil || !resp.Granted {
		t.Errorf("Consent: got %v, %v; want it granted", resp, err)
	}
	wantHealth(t, conn, healthpb.HealthCheckResponse_NOT_SERVING)

	start := time.Now()
	stream, err := kv.RangeStream(ctx, &pb.RangeRequest{Key: []byte("k")})
	if err != nil {
		t.Fatal(err)
	}
	_, errStream := stream.Recv()
	_, errPut := kv.Put(ctx, &pb.PutRequest{Key: []byte("k")})
	_, errJoin := cl.Join(ctx, &clusterpb.JoinRequest{})
	_, errStatus := cl.Status(ctx, &clusterpb.StatusRequest{})
	_, errMembers := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{})
	_, errOperations := cl.ListOperations(ctx, &clusterpb.ListOperationsRequest{})
	for method, err := range map[string]error{
		"Put":            errPut,
		"RangeStream":    errStream,
		"Join":           errJoin,
		"Status":         errStatus,
		"MemberList":     errMembers,
		"ListOperations": errOperations,
	} {
		if !unavailable(err, "not part of a cluster yet: run cairn init") {
			t.Errorf("%s: got %v, want Unavailable: %v", method, err, membership.ErrNotInitialised)
		}
	}
	if took := time.Since(start); took >= joinWait {
		t.Errorf("the refused calls took %s, want less than %s", took, joinWait)
	}
}

// TestCallsWhileJoining: client requests wait until the node is a member. Other nodes and Cairn's own client get the
// reason at once, and retry elsewhere.
func TestCallsWhileJoining(t *testing.T) {
	n, waiting := newFakeNode(), make(chan struct{}, 10)
	n.response = &pb.PutResponse{}
	n.notMember = func() error {
		waiting <- struct{}{}
		return &membership.Joining{Reason: "1 of 3 expected nodes are here"}
	}
	s, ctx := newServer(t, n, Config{}), t.Context()
	conn := connect(t, s, listen(t))
	cl, kv, put := clusterpb.NewClusterClient(conn), pb.NewKVClient(conn), &pb.PutRequest{Key: []byte("k")}
	if id, err := cl.Identity(ctx, &clusterpb.IdentityRequest{}); err != nil || id.NodeId != 1 {
		t.Errorf("Identity: got %v, %v; want n1", id, err)
	}
	_, errJoin := cl.Join(ctx, &clusterpb.JoinRequest{})
	_, errAnnounce := cl.Announce(ctx, &clusterpb.AnnounceRequest{})
	_, errStatus := cl.NodeStatus(ctx, &clusterpb.NodeStatusRequest{})
	_, errPut := kv.Put(ownClient(ctx), put)
	for call, err := range map[string]error{
		"Join":                      errJoin,
		"Announce":                  errAnnounce,
		"NodeStatus":                errStatus,
		"Put of Cairn's own client": errPut,
	} {
		if !unavailable(err, "still joining its cluster: 1 of 3 expected nodes") {
			t.Errorf("%s: got %v, want Unavailable with the reason", call, err)
		}
		<-waiting
	}

	responses := make(chan error, 3)
	go func() { _, err := kv.Put(ctx, put); responses <- err }()
	go func() { _, err := cl.Status(ctx, &clusterpb.StatusRequest{}); responses <- err }()
	go func() { _, err := cl.ListKeyspaces(ctx, &clusterpb.ListKeyspacesRequest{}); responses <- err }()
	for range 3 {
		<-waiting
	}
	s.Provide(n.parts(s))
	for range 3 {
		if err := <-responses; err != nil {
			t.Errorf("request that waited for the node to join: got %v, want no error", err)
		}
	}
}

func TestWaitForJoinIsLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newFakeNode()
		want := &membership.Joining{Reason: "1 of 3 expected nodes are here"}
		n.notMember = func() error { return want }
		s := newServer(t, n, Config{})
		short, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		for _, c := range []struct {
			ctx  context.Context
			wait time.Duration
		}{{short, time.Second}, {t.Context(), joinWait}} {
			start := time.Now()
			if err := s.awaitService(c.ctx, pb.KV_Put_FullMethodName); err != want || time.Since(start) != c.wait {
				t.Errorf("got %v after %s, want %v after %s", err, time.Since(start), want, c.wait)
			}
		}
	})
}

// lateServices implements a unary and a streaming service between nodes.
type lateServices struct {
	nodepb.UnimplementedMembershipServer
	nodepb.UnimplementedTransportServer
}

func (lateServices) Heartbeat(context.Context, *metapb.HeartbeatRequest) (*metapb.HeartbeatResponse, error) {
	return &metapb.HeartbeatResponse{}, nil
}

func (lateServices) Stream(s grpc.BidiStreamingServer[nodepb.StreamMessage, nodepb.StreamMessage]) error {
	return s.Send(&nodepb.StreamMessage{})
}

// TestReservedServices: calls between nodes fail at once until the services are implemented and the node is a member.
func TestReservedServices(t *testing.T) {
	n := newFakeNode()
	n.notMember = func() error { return &membership.Joining{Reason: "it has just started"} }
	s := newServer(t, n, Config{})
	s.Reserve(&nodepb.Membership_ServiceDesc, &nodepb.Transport_ServiceDesc)
	conn := connect(t, s, listen(t))
	heartbeat := func() error {
		_, err := nodepb.NewMembershipClient(conn).Heartbeat(t.Context(), &metapb.HeartbeatRequest{})
		return err
	}
	stream := func() error {
		st, err := nodepb.NewTransportClient(conn).Stream(t.Context())
		if err == nil {
			_, err = st.Recv()
		}
		return err
	}
	check := func(when string, ok bool) {
		t.Helper()
		for method, call := range map[string]func() error{"Heartbeat": heartbeat, "Stream": stream} {
			if err := call(); ok != (err == nil) || !ok && !unavailable(err, "still joining its cluster") {
				t.Errorf("%s, %s: got %v, want success: %v", method, when, err, ok)
			}
		}
	}
	check("not implemented yet", false)
	nodepb.RegisterMembershipServer(s.LateRegistrar(), lateServices{})
	nodepb.RegisterTransportServer(s.LateRegistrar(), lateServices{})
	check("no member yet", false)
	s.Provide(n.parts(s))
	check("member", true)
}

func TestConfigValidate(t *testing.T) {
	_, err := NewServer(Config{MaxTxnOps: -1})
	for _, want := range []string{"missing Bootstrap", "negative"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error that contains %q", err, want)
		}
	}
}

func wantHealth(t *testing.T, conn *grpc.ClientConn, want healthpb.HealthCheckResponse_ServingStatus) {
	t.Helper()
	for _, service := range []string{"", pb.KV_ServiceDesc.ServiceName} {
		resp, err := healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{Service: service})
		if err != nil || resp.Status != want {
			t.Errorf("health of service %q: got %v, %v; want %v", service, resp, err, want)
		}
	}
}

func TestHealthFollowsSetServing(t *testing.T) {
	s := newServer(t, newFakeNode(), Config{})
	conn := connect(t, s, listen(t))
	wantHealth(t, conn, healthpb.HealthCheckResponse_NOT_SERVING) // although the store belongs to a cluster
	watch, err := healthpb.NewHealthClient(conn).Watch(t.Context(), &healthpb.HealthCheckRequest{
		Service: pb.KV_ServiceDesc.ServiceName,
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		serving bool
		want    healthpb.HealthCheckResponse_ServingStatus
	}{{true, healthpb.HealthCheckResponse_SERVING}, {false, healthpb.HealthCheckResponse_NOT_SERVING}} {
		s.SetServing(c.serving)
		wantHealth(t, conn, c.want)
		for got := healthpb.HealthCheckResponse_UNKNOWN; got != c.want; { // the watch may still have the status before
			resp, err := watch.Recv()
			if err != nil {
				t.Fatalf("health watch: got %v, want %v", err, c.want)
			}
			got = resp.Status
		}
	}
}

func TestUnsupportedCallsAreUnimplemented(t *testing.T) {
	conn := serveFake(t, newFakeNode())
	maintenance := pb.NewMaintenanceClient(conn)
	_, errHash := maintenance.Hash(t.Context(), &pb.HashRequest{})
	_, errDowngrade := maintenance.Downgrade(t.Context(), &pb.DowngradeRequest{Version: "3.5.0"})
	_, errAdd := pb.NewClusterClient(conn).MemberAdd(t.Context(), &pb.MemberAddRequest{})
	for method, err := range map[string]error{"Hash": errHash, "Downgrade": errDowngrade, "MemberAdd": errAdd} {
		if status.Code(err) != codes.Unimplemented {
			t.Errorf("%s: got %v, want Unimplemented", method, err)
		}
	}
	if resp, err := maintenance.Alarm(t.Context(), &pb.AlarmRequest{}); err != nil || len(resp.Alarms) != 0 {
		t.Errorf("Alarm: got %v, %v; want no alarms", resp, err)
	}
}
