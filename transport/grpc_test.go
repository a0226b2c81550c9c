package transport_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/transport"
	"github.com/cairndb/cairn/transport/transporttest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// addresses is a mutable resolver.
type addresses struct {
	mu     sync.Mutex
	byNode map[base.NodeID]string
}

func (a *addresses) Address(id base.NodeID) (string, bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	s, ok := a.byNode[id]
	return s, ok
}

// member is one node: a transport behind a server.
type member struct {
	transport *transport.GRPC
	server    *grpc.Server
}

// set changes the address of a node. An empty address removes it.
func (a *addresses) set(id base.NodeID, address string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.byNode[id] = address
	if address == "" {
		delete(a.byNode, id)
	}
}

func start(t *testing.T, book *addresses, id base.NodeID, inc base.Incarnation, h transport.Handler) *member {
	t.Helper()
	return startWith(t, book, transport.GRPCConfig{Node: id, Incarnation: inc}, h)
}

// startWith starts a member. It sets the cluster, address and resolver in cfg.
func startWith(t *testing.T, book *addresses, cfg transport.GRPCConfig, h transport.Handler) *member {
	t.Helper()
	l, err := net.Listen("tcp", freeport.Address(t))
	if err != nil {
		t.Fatal(err)
	}
	cfg.ClusterID, cfg.Address, cfg.Resolver = 7, l.Addr().String(), book
	book.set(cfg.Node, cfg.Address)
	tr, err := transport.NewGRPC(cfg)
	if err != nil {
		t.Fatal(err)
	}
	m := &member{
		transport: tr,
		server:    grpc.NewServer(grpc.MaxRecvMsgSize(base.MaxFrameBytes + transport.RequestOverheadBytes)),
	}
	tr.Handle(h)
	nodepb.RegisterMembershipServer(tr, echo{})
	tr.Serve(m.server)
	served := make(chan struct{})
	go func() {
		defer close(served)
		_ = m.server.Serve(l) // ends with Stop
	}()
	t.Cleanup(func() {
		m.stop()
		<-served
	})
	return m
}

func (m *member) stop() {
	m.server.Stop()
	m.transport.Close()
}

// echo responds to heartbeats with their node id, and refuses those of node 0.
type echo struct {
	nodepb.UnimplementedMembershipServer
}

func (echo) Heartbeat(_ context.Context, h *metapb.HeartbeatRequest) (*metapb.HeartbeatResponse, error) {
	if h.NodeId == 0 {
		return nil, &base.NotLeader{Range: 3, HintNode: 7}
	}
	return &metapb.HeartbeatResponse{Own: &metapb.NodeRecord{NodeId: h.NodeId}}, nil
}

// Unary calls reach the intended node, which may be the caller itself. Errors keep their types.
func TestUnaryCalls(t *testing.T) {
	book := &addresses{byNode: make(map[base.NodeID]string)}
	a := start(t, book, 1, 1, transporttest.NewRecorder())
	b := start(t, book, 2, 1, transporttest.NewRecorder())
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	for _, to := range []base.NodeID{1, 2} {
		client := nodepb.NewMembershipClient(a.transport.Conn(to))
		resp, err := client.Heartbeat(ctx, &metapb.HeartbeatRequest{NodeId: 5})
		if err != nil || resp.GetOwn().GetNodeId() != 5 {
			t.Errorf("call to %s: got %v, %v, want node 5", to, resp, err)
		}
		var notLeader *base.NotLeader
		if _, err := client.Heartbeat(ctx, &metapb.HeartbeatRequest{}); !errors.As(err, &notLeader) ||
			notLeader.HintNode != 7 || notLeader.Range != 3 {
			t.Errorf("refused call to %s: got %v, want a *base.NotLeader with a hint", to, err)
		}
	}
	book.set(3, book.byNode[2]) // another node has this address now
	_, err := nodepb.NewMembershipClient(a.transport.Conn(3)).Heartbeat(ctx, &metapb.HeartbeatRequest{NodeId: 5})
	if status.Code(err) != codes.FailedPrecondition {
		t.Errorf("call to another node: got %v, want FailedPrecondition", err)
	}
	b.stop()
	_, err = nodepb.NewMembershipClient(a.transport.Conn(2)).Heartbeat(ctx, &metapb.HeartbeatRequest{NodeId: 5})
	if !errors.Is(err, transport.ErrUnreachable) {
		t.Errorf("call to a stopped node: got %v, want ErrUnreachable", err)
	}
}

func TestConformance(t *testing.T) {
	transporttest.Run(t, func(t *testing.T, one, two transport.Handler) *transporttest.Cluster {
		book := &addresses{byNode: make(map[base.NodeID]string)}
		a, b := start(t, book, 1, 1, one), start(t, book, 2, 1, two)
		return &transporttest.Cluster{
			Nodes:   [2]transport.Transport{a.transport, b.transport},
			Pump:    func() {},
			Stop:    b.stop,
			Restart: func(h transport.Handler) { start(t, book, 2, 2, h) }, // at a new address
		}
	})
}

// The response to a large read fits into a stream of requests.
func TestLargeResponse(t *testing.T) {
	const size = 3 * base.MaxFrameBytes
	book := &addresses{byNode: make(map[base.NodeID]string)}
	two := transporttest.NewRecorder()
	two.OnStream = func(_ context.Context, _ base.NodeID, s transport.Stream) error {
		return s.Send(make([]byte, size))
	}
	a := start(t, book, 1, 1, transporttest.NewRecorder())
	start(t, book, 2, 1, two)
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	s, err := a.transport.OpenStream(ctx, 2, transport.Requests)
	if err != nil {
		t.Fatal(err)
	}
	if m, err := s.Recv(); err != nil || len(m) != size {
		t.Errorf("received %d bytes, %v; want %d", len(m), err, size)
	}
}

// The sender of a stream must belong to this cluster, address this node, and be the latest start of its node.
func TestInvalidHelloIsRejected(t *testing.T) {
	book := &addresses{byNode: make(map[base.NodeID]string)}
	h := transporttest.NewRecorder()
	start(t, book, 2, 1, h)
	conn, err := grpc.NewClient(book.byNode[2], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	good := func() *nodepb.Hello {
		return &nodepb.Hello{
			ClusterId:       7,
			FromNode:        1,
			FromIncarnation: 5,
			ToNode:          2,
			Class:           uint32(transport.Raft),
			MinProtocol:     3,
			Protocol:        4,
		}
	}
	newest, err := nodepb.NewTransportClient(conn).Frames(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if err := newest.Send(&nodepb.Frame{Hello: good(), Payload: []byte("x")}); err != nil {
		t.Fatal(err)
	}
	until(t, "wait for the frame of the newest start", func() bool { return h.Frames(transport.Raft) == 1 })
	for _, c := range []struct {
		name   string
		change func(*nodepb.Hello)
		code   codes.Code
		word   string
	}{
		{"another cluster", func(h *nodepb.Hello) { h.ClusterId = 8 }, codes.FailedPrecondition, "cluster"},
		{"another node", func(h *nodepb.Hello) { h.ToNode = 3 }, codes.FailedPrecondition, "n2"},
		{"missing node id", func(h *nodepb.Hello) { h.FromNode = 0 }, codes.InvalidArgument, "hello"},
		{"older version", func(h *nodepb.Hello) { h.MinProtocol, h.Protocol = 2, 2 },
			codes.FailedPrecondition, "stop all nodes"},
		{"newer version", func(h *nodepb.Hello) { h.MinProtocol++ }, codes.FailedPrecondition, "stop all nodes"},
		{"unknown class", func(h *nodepb.Hello) { h.Class = 77 }, codes.InvalidArgument, "class"},
		{"older start", func(h *nodepb.Hello) { h.FromIncarnation = 4 },
			codes.FailedPrecondition, "replaced by incarnation"},
	} {
		s, err := nodepb.NewTransportClient(conn).Frames(ctx)
		if err != nil {
			t.Fatal(err)
		}
		hello := good()
		c.change(hello)
		_ = s.Send(&nodepb.Frame{Hello: hello}) // RecvMsg returns the error
		err = s.RecvMsg(&nodepb.FramesDone{})
		if status.Code(err) != c.code || !strings.Contains(err.Error(), c.word) {
			t.Errorf("%s: got %v, want code %v with %q", c.name, err, c.code, c.word)
		}
	}
	// A newer start ends the streams of older ones, even if they are idle.
	newer, err := nodepb.NewTransportClient(conn).Frames(ctx)
	if err != nil {
		t.Fatal(err)
	}
	hello := good()
	hello.FromIncarnation = 6
	if err := newer.Send(&nodepb.Frame{Hello: hello}); err != nil {
		t.Fatal(err)
	}
	if err := newest.RecvMsg(&nodepb.FramesDone{}); status.Code(err) != codes.Aborted {
		t.Errorf("stream of the older start: got %v, want code Aborted", err)
	}
}

// refuser ends every stream after its hello, while the sender continues to send.
type refuser struct {
	nodepb.UnimplementedTransportServer
}

func (refuser) Frames(s grpc.ClientStreamingServer[nodepb.Frame, nodepb.FramesDone]) error {
	if _, err := s.Recv(); err != nil {
		return err
	}
	return status.Error(codes.FailedPrecondition, "not here")
}

// downs is a handler that receives the reasons for which its peer is down.
type downs struct {
	transport.Handler
	why chan error
}

func (d downs) PeerDown(_ base.NodeID, err error) { d.why <- err }

// The sender must get the receiver's error, even if the stream ends during a send.
func TestPeerDownReasonIsFromReceiver(t *testing.T) {
	l, err := net.Listen("tcp", freeport.Address(t))
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	nodepb.RegisterTransportServer(server, refuser{})
	served := make(chan struct{})
	go func() {
		defer close(served)
		_ = server.Serve(l) // ends with Stop
	}()
	defer func() {
		server.Stop()
		<-served
	}()
	book := &addresses{byNode: map[base.NodeID]string{2: l.Addr().String()}}
	for range 50 {
		d := downs{Handler: transporttest.NewRecorder(), why: make(chan error, 1)}
		m := start(t, book, 1, 1, d)
		for down := false; !down; {
			_ = m.transport.Send(2, transport.Raft, make([]byte, 1000)) // fails after the stream has ended
			select {
			case err := <-d.why:
				down = true
				if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), "not here") {
					t.Fatalf("PeerDown: got reason %v, want that of the receiver", err)
				}
			default:
			}
		}
		m.stop()
	}
}

// The handler writes a new address to the disk. Meanwhile, frames to other nodes must not wait.
func TestSendDoesNotWaitForPeerAddress(t *testing.T) {
	book := &addresses{byNode: map[base.NodeID]string{}}
	called, release := make(chan struct{}), make(chan struct{})
	ignore := func(base.NodeID, []byte) error { return nil }
	h := &transport.Handlers{
		Raft:    ignore,
		Support: ignore,
		Address: func(base.NodeID, base.Incarnation, string) {},
		Logger:  slog.New(slog.DiscardHandler),
	}
	blocked := *h
	blocked.Address = func(base.NodeID, base.Incarnation, string) {
		close(called)
		<-release
	}
	a, b := start(t, book, 1, 1, &blocked), start(t, book, 2, 1, h)
	defer close(release)
	if err := b.transport.Send(1, transport.Raft, []byte("x")); err != nil {
		t.Fatal(err)
	}
	<-called
	sent := make(chan error, 1)
	go func() { sent <- a.transport.Send(2, transport.Raft, []byte("y")) }()
	select {
	case err := <-sent:
		if err != nil {
			t.Errorf("Send returned %v", err)
		}
	case <-time.After(5 * time.Second):
		t.Error("Send waits for PeerAddress")
	}
}

// arrivals is a handler that signals each frame, and keeps none.
type arrivals struct {
	*transporttest.Recorder
	arrived chan struct{}
}

func (a arrivals) HandleFrame(base.NodeID, transport.Class, []byte) { a.arrived <- struct{}{} }

// By default, gRPC keeps 256 KiB of a stream's messages for a retry until it gets a response. With small frames, that
// is several MiB for each stream.
func TestSentFramesAreNotKept(t *testing.T) {
	const batches, perBatch = 50, 100
	book, h := &addresses{byNode: map[base.NodeID]string{}}, arrivals{
		transporttest.NewRecorder(), make(chan struct{}, perBatch),
	}
	sender := start(t, book, 1, 1, transporttest.NewRecorder())
	start(t, book, 2, 1, h)
	objectsAfter := func(batches int) int {
		for range batches {
			for range perBatch {
				if err := sender.transport.Send(2, transport.Support, []byte{1}); err != nil {
					t.Fatal(err)
				}
			}
			for range perBatch {
				<-h.arrived
			}
		}
		var m runtime.MemStats
		runtime.GC()
		runtime.GC() // empties the pools
		runtime.ReadMemStats(&m)
		return int(m.HeapObjects)
	}
	before := objectsAfter(1)
	if kept := objectsAfter(batches) - before; kept >= batches*perBatch {
		t.Errorf("%d frames left %d objects on the heap", batches*perBatch, kept)
	}
}
