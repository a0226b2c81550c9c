package server

import (
	"context"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/watchhub"
)

func newWatchNode() *fakeNode {
	n := newFakeNode()
	n.streams = make(chan *fakeStream, 10)
	return n
}

// openWatch opens a stream, and returns its client's and its node's side.
func openWatch(
	ctx context.Context, t *testing.T, n *fakeNode, conn *grpc.ClientConn,
) (pb.Watch_WatchClient, *fakeStream) {
	t.Helper()
	w, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		t.Fatal(err)
	}
	select {
	case s := <-n.streams:
		return w, s
	case <-time.After(10 * time.Second):
		_, err := w.Recv()
		t.Fatalf("the node's stream was not opened: %v", err)
		return nil, nil
	}
}

func create(r *pb.WatchCreateRequest) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}
}

func TestWatchRequests(t *testing.T) {
	n := newWatchNode()
	w, s := openWatch(inShards(t.Context()), t, n, serveFake(t, n))
	key, zero := []byte("k"), []byte{0}
	const options = ", keyspace 100, prev false, no put false, no delete false, progress false, fragment false"
	for _, c := range []struct {
		req  *pb.WatchRequest
		want string // empty: the request is ignored
	}{
		{create(&pb.WatchCreateRequest{Key: key}), `create 0 ["k","k\x00") from 0` + options},
		{create(&pb.WatchCreateRequest{Key: key, RangeEnd: []byte("m"), StartRevision: 7, WatchId: 5}),
			`create 5 ["k","m") from 7` + options},
		{create(&pb.WatchCreateRequest{Key: key, RangeEnd: zero}), `create 0 ["k","") from 0` + options},
		{create(&pb.WatchCreateRequest{Key: zero, RangeEnd: zero}), `create 0 ["\x00","") from 0` + options},
		{create(&pb.WatchCreateRequest{}), `create 0 ["\x00","\x00\x00") from 0` + options},
		{create(&pb.WatchCreateRequest{RangeEnd: []byte("b")}), `create 0 ["\x00","b") from 0` + options},
		{create(&pb.WatchCreateRequest{
			Key:            key,
			PrevKv:         true,
			ProgressNotify: true,
			Fragment:       true,
			Filters: []pb.WatchCreateRequest_FilterType{
				pb.WatchCreateRequest_NODELETE, pb.WatchCreateRequest_NOPUT},
		}),
			`create 0 ["k","k\x00") from 0, keyspace 100, prev true, no put true, no delete true, progress true, fragment true`},
		{&pb.WatchRequest{
			RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: 5}},
		}, "cancel 5"},
		{create(&pb.WatchCreateRequest{Key: key, WatchId: -1}), `create 0 ["","") from 0` + options}, // a refusal
		{&pb.WatchRequest{}, ""}, // as in etcd
		{&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}},
			"progress"},
	} {
		if err := w.Send(c.req); err != nil {
			t.Fatal(err)
		}
		if c.want == "" {
			continue
		}
		if got := <-s.requests; got != c.want {
			t.Errorf("%v: the node received\n%s, want\n%s", c.req, got, c.want)
		}
	}
	if err := w.CloseSend(); err != nil { // the client still receives
		t.Fatal(err)
	}
	s.Outs([]watchhub.Out{{Kind: watchhub.Created, Watch: 5, Revision: 9, Bytes: 3}})
	got, err := w.Recv()
	want := &pb.WatchResponse{
		Header:  &pb.ResponseHeader{ClusterId: 0xc1, MemberId: 1, Revision: 9, RaftTerm: fakeTerm},
		WatchId: 5,
		Created: true,
	}
	if err != nil || !proto.Equal(got, want) {
		t.Errorf("response after CloseSend: got %v, %v; want %v", got, err, want)
	}
}

// putEvent returns the event of a put of the key k.
func putEvent(t *testing.T, rev base.Revision, value string) *watchhub.Event {
	t.Helper()
	wire, err := proto.Marshal(&mvccpb.Event{
		Kv: &mvccpb.KeyValue{Key: []byte("k"), ModRevision: int64(rev), Value: []byte(value)},
	})
	if err != nil {
		t.Fatal(err)
	}
	return &watchhub.Event{Key: []byte("k"), Revision: rev, Wire: wire}
}

// TestBlockedWatchClient: a client that does not read delays neither other streams nor the end of the server. Sent
// reports what was sent, and no more.
func TestBlockedWatchClient(t *testing.T) {
	n := newWatchNode()
	srv := newServer(t, n, Config{})
	_, blocked := openWatch(t.Context(), t, n, connect(t, srv, listen(t)))
	w, s := openWatch(t.Context(), t, n, connect(t, srv, listen(t)))
	value := strings.Repeat("v", 1<<20)
	const responses = 100 // far more than fits into the connection's buffers
	for i := range responses {
		blocked.Outs([]watchhub.Out{
			{
				Kind:     watchhub.Events,
				Watch:    int64(i),
				Revision: 5,
				Events:   []*watchhub.Event{putEvent(t, 5, value)},
				Bytes:    1 << 20,
			},
		})
	}
	s.Outs([]watchhub.Out{
		{Kind: watchhub.Events, Watch: 1, Revision: 5, Events: []*watchhub.Event{putEvent(t, 5, "v")}, Bytes: 77},
	})
	if r, err := w.Recv(); err != nil || len(r.Events) != 1 {
		t.Fatalf("other stream: got %v, %v; want one event", r, err)
	}
	if got := <-s.sent; got != 77 {
		t.Errorf("Sent of the other stream: got %d, want 77", got)
	}
	if got := len(blocked.sent); got >= responses {
		t.Errorf("Sent of the blocked stream was called %d times, want fewer than %d", got, responses)
	}
	select {
	case <-stop(srv):
	case <-time.After(20 * time.Second):
		t.Error("GracefulStop still waits for the blocked client after 20s")
	}
	for range s.requests { // until it is closed
	}
	for range blocked.requests {
	}
}

// TestWatchStreamEnds: the error tells the client whether to try another node.
func TestWatchStreamEnds(t *testing.T) {
	t.Run("server stops", func(t *testing.T) {
		n := newWatchNode()
		srv := newServer(t, n, Config{})
		w, _ := openWatch(t.Context(), t, n, connect(t, srv, listen(t)))
		srv.GracefulStop()
		if _, err := w.Recv(); status.Code(err) != codes.Unavailable {
			t.Errorf("got %v, want Unavailable", err)
		}
	})
	t.Run("node is fenced", func(t *testing.T) {
		n := newWatchNode()
		srv := newServer(t, n, Config{})
		w, s := openWatch(t.Context(), t, n, connect(t, srv, listen(t)))
		if err := w.Send(create(&pb.WatchCreateRequest{Key: []byte("k")})); err != nil {
			t.Fatal(err)
		}
		<-s.requests          // the server has registered the stream
		srv.SetServing(false) // without a fence, the stream continues
		n.fence.Store(&base.Fenced{Reason: "n1 was held to be failed"})
		srv.SetServing(false)
		if _, err := w.Recv(); !unavailable(err, "n1 was held to be failed") {
			t.Errorf("got %v, want Unavailable with the reason of the fence", err)
		}
		for range s.requests { // until it is closed
		}
	})
	t.Run("node ends it", func(t *testing.T) {
		n := newWatchNode()
		w, s := openWatch(t.Context(), t, n, serveFake(t, n))
		s.End(base.ErrStopped)
		if _, err := w.Recv(); !sameStatus(err, rpctypes.ErrGRPCStopped) {
			t.Errorf("got %v, want %v", err, rpctypes.ErrGRPCStopped)
		}
	})
	t.Run("client cancels", func(t *testing.T) {
		n := newWatchNode()
		ctx, cancel := context.WithCancel(t.Context())
		_, s := openWatch(ctx, t, n, serveFake(t, n))
		cancel()
		for range s.requests { // until it is closed
		}
		s.Outs([]watchhub.Out{{Kind: watchhub.Created}}) // is ignored
	})
	t.Run("unknown keyspace", func(t *testing.T) {
		w, err := pb.NewWatchClient(serveFake(t, newWatchNode())).
			Watch(metadata.AppendToOutgoingContext(t.Context(), base.KeyspaceHeader, "none"))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := w.Recv(); status.Code(err) != codes.NotFound {
			t.Errorf("got %v, want NotFound", err)
		}
	})
}

// TestWatchRequiresLeader: without a leader, streams that require one end, and new ones fail. Others are not affected.
func TestWatchRequiresLeader(t *testing.T) {
	n := newWatchNode()
	conn, ctx := serveFake(t, n), requireLeader(t.Context())
	single, _ := openWatch(ctx, t, n, conn)
	sharded, s := openWatch(inShards(ctx), t, n, conn)
	if err := sharded.Send(create(&pb.WatchCreateRequest{Key: []byte("k")})); err != nil {
		t.Fatal(err)
	}
	<-s.requests
	other, o := openWatch(t.Context(), t, n, conn)
	n.leaderless.Store(true)
	fresh, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		t.Fatal(err)
	}
	for name, w := range map[string]pb.Watch_WatchClient{
		"of default":              single,
		"of a sharded keyspace":   sharded,
		"opened without a leader": fresh,
	} {
		if _, err := w.Recv(); !isNoLeader(err) {
			t.Errorf("stream %s: got %v, want %v", name, err, rpctypes.ErrGRPCNoLeader)
		}
	}
	o.Outs([]watchhub.Out{{Kind: watchhub.Created, Revision: 3}})
	if _, err := other.Recv(); err != nil {
		t.Errorf("stream that requires no leader: got %v, want a response", err)
	}
}

// TestWatchOverHTTP uses the JSON gateway: the request body is one request, and each line of the response one response.
func TestWatchOverHTTP(t *testing.T) {
	n, l := newWatchNode(), listen(t)
	srv := newServer(t, n, Config{})
	if _, err := srv.EnableHTTP(func() error { return nil }, http.NotFoundHandler()); err != nil {
		t.Fatal(err)
	}
	connect(t, srv, l)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+l.Addr().String()+"/v3/watch",
		strings.NewReader(`{"create_request":{"key":"aw=="}}`))
	if err != nil {
		t.Fatal(err)
	}
	event := putEvent(t, 5, "v")
	go func() {
		s := <-n.streams
		<-s.requests
		s.Outs([]watchhub.Out{
			{Kind: watchhub.Created, Revision: 4},
			{Kind: watchhub.Events, Revision: 5, Events: []*watchhub.Event{event}},
		})
	}()
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	want := `{"result":{"header":{"cluster_id":"193","member_id":"1","revision":"4","raft_term":"7"},"created":true}}` +
		"\n" +
		`{"result":{"header":{"cluster_id":"193","member_id":"1","revision":"5","raft_term":"7"},"events":[{"kv":{"key":"aw==","mod_revision":"5","value":"dg=="}}]}}` +
		"\n"
	got := make([]byte, len(want))
	if _, err := io.ReadFull(resp.Body, got); err != nil || string(got) != want {
		t.Errorf("got\n%s, %v, want\n%s", got, err, want)
	}
	http.DefaultClient.CloseIdleConnections()
}
