package server

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// streams implements watches and keep-alives. Each create request gets a response and an event.
type streams struct {
	pb.UnimplementedWatchServer
	pb.UnimplementedLeaseServer
	metadata chan metadata.MD // of each watch stream
	ended    chan struct{}    // closed when a watch stream has ended
}

func (s *streams) Watch(stream grpc.BidiStreamingServer[pb.WatchRequest, pb.WatchResponse]) error {
	defer close(s.ended)
	md, _ := metadata.FromIncomingContext(stream.Context())
	s.metadata <- md
	for id := int64(0); ; id++ {
		req, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			<-stream.Context().Done() // like a node: the client sends no more requests, but still receives
		}
		if err != nil {
			return err
		}
		create := req.GetCreateRequest()
		if create == nil {
			return status.Error(codes.InvalidArgument, "only create requests are supported")
		}
		event := &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: create.Key}}
		for _, resp := range []*pb.WatchResponse{
			{WatchId: id, Created: true},
			{WatchId: id, Events: []*mvccpb.Event{event}},
		} {
			if err := stream.Send(resp); err != nil {
				return err
			}
		}
	}
}

func (s *streams) LeaseKeepAlive(
	stream grpc.BidiStreamingServer[pb.LeaseKeepAliveRequest, pb.LeaseKeepAliveResponse],
) error {
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		if err := stream.Send(&pb.LeaseKeepAliveResponse{ID: req.ID, TTL: 9}); err != nil {
			return err
		}
	}
}

type socket struct {
	t *testing.T
	*websocket.Conn
}

func dialSocket(t *testing.T, url string, o *websocket.DialOptions) *socket {
	t.Helper()
	conn, resp, err := websocket.Dial(t.Context(), url, o)
	if err != nil {
		t.Fatalf("dialing %s: %v (%v)", url, err, resp)
	}
	t.Cleanup(func() { _ = conn.CloseNow() })
	return &socket{t, conn}
}

func (s *socket) send(message string) {
	s.t.Helper()
	if err := s.Write(s.t.Context(), websocket.MessageText, []byte(message)); err != nil {
		s.t.Fatal(err)
	}
}

// want checks the next messages.
func (s *socket) want(messages ...string) {
	s.t.Helper()
	for _, want := range messages {
		kind, got, err := s.Read(s.t.Context())
		compact := strings.ReplaceAll(string(got), " ", "") // protojson inserts them at random
		if err != nil || kind != websocket.MessageText || compact != strings.ReplaceAll(want, " ", "") {
			s.t.Fatalf("got %v %q, %v; want %q", kind, got, err, want)
		}
	}
}

// TestWebSocketStreams: the messages are those of etcd 3.6.
func TestWebSocketStreams(t *testing.T) {
	s := &streams{metadata: make(chan metadata.MD, 1), ended: make(chan struct{})}
	server := httptest.NewServer((&grpcNode{watches: s, leases: s}).serve(t))
	defer server.Close()
	watch := dialSocket(t, server.URL+"/v3/watch", &websocket.DialOptions{
		Subprotocols: []string{"Bearer", "secret"}, HTTPHeader: http.Header{"Grpc-Metadata-Cairn-Keyspace": {"shards"}},
	})
	if got := watch.Subprotocol(); got != "Bearer" {
		t.Errorf("subprotocol: got %q, want Bearer", got)
	}
	watch.send(`{"create_request":{"key":"Zm9v"}}`)
	watch.want(`{"result":{"created":true}}`, `{"result":{"events":[{"kv":{"key":"Zm9v"}}]}}`)
	if md := <-s.metadata; md.Get("authorization")[0] != "Bearer secret" || md.Get("cairn-keyspace")[0] != "shards" {
		t.Errorf("metadata of the stream: got %v, want the token secret and the keyspace shards", md)
	}
	watch.send(`{"create_request":{"key":"YmFy"}}`)
	watch.want(`{"result":{"watch_id":"1","created":true}}`,
		`{"result":{"watch_id":"1","events":[{"kv":{"key":"YmFy"}}]}}`)

	alive := dialSocket(t, strings.Replace(server.URL, "http", "ws", 1)+"/v3/lease/keepalive", nil)
	for range 2 {
		alive.send(`{"ID":"7"}`)
		alive.want(`{"result":{"ID":"7","TTL":"9"}}`)
	}
	if err := watch.Close(websocket.StatusNormalClosure, ""); err != nil {
		t.Errorf("closing the watch: %v", err)
	}
	select {
	case <-s.ended:
	case <-time.After(20 * time.Second):
		t.Error("the stream did not end within 20s after its client closed")
	}
}

func TestWebSocketError(t *testing.T) {
	s := &streams{metadata: make(chan metadata.MD, 1), ended: make(chan struct{})}
	server := httptest.NewServer((&grpcNode{watches: s, leases: s}).serve(t))
	defer server.Close()
	watch := dialSocket(t, server.URL+"/v3/watch", nil)
	watch.send(`{"progress_request":{}}`)
	_, got, err := watch.Read(t.Context())
	if err != nil || !strings.Contains(string(got), "only create requests are supported") {
		t.Errorf("got %q, %v; want the error of the stream", got, err)
	}
	if _, _, err := watch.Read(t.Context()); websocket.CloseStatus(err) != websocket.StatusNormalClosure {
		t.Errorf("after the error: got %v, want a normal closure", err)
	}
}

// TestWebSocketMalformedRequest: a malformed request ends the stream. The gateway reads nothing after it, and would not
// notice the end of the connection.
func TestWebSocketMalformedRequest(t *testing.T) {
	for _, malformed := range []string{`nonsense`, `{"create_request":7}`} {
		s := &streams{metadata: make(chan metadata.MD, 1), ended: make(chan struct{})}
		server := httptest.NewServer((&grpcNode{watches: s, leases: s}).serve(t))
		defer server.Close()
		watch := dialSocket(t, server.URL+"/v3/watch", nil)
		watch.send(`{"create_request":{"key":"Zm9v"}}`)
		watch.want(`{"result":{"created":true}}`, `{"result":{"events":[{"kv":{"key":"Zm9v"}}]}}`)
		watch.send(malformed)
		// It may be closed already.
		_ = watch.Write(t.Context(), websocket.MessageText, []byte(`{"create_request":{"key":"YmFy"}}`))
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		if _, got, err := watch.Read(ctx); websocket.CloseStatus(err) != websocket.StatusInvalidFramePayloadData {
			t.Errorf("after %s: got %q, %v; want status %d",
				malformed, got, err, websocket.StatusInvalidFramePayloadData)
		}
		_ = watch.CloseNow()
		select {
		case <-s.ended:
		case <-time.After(5 * time.Second):
			t.Errorf("after %s: the stream did not end within 5s", malformed)
		}
	}
}

// TestCrossOriginWebSocketIsRefused: browsers let a page open a WebSocket to any address, so the server must refuse it.
func TestCrossOriginWebSocketIsRefused(t *testing.T) {
	server := httptest.NewServer((&grpcNode{}).serve(t))
	defer server.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	_, resp, err := websocket.Dial(ctx, server.URL+"/v3/watch", &websocket.DialOptions{
		HTTPHeader: http.Header{"Origin": {"http://elsewhere.example"}},
	})
	if err == nil || resp == nil || resp.StatusCode != http.StatusForbidden {
		t.Errorf("got %v, %v; want %d", resp, err, http.StatusForbidden)
	}
}
