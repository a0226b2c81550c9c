package server

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/node/membership"
)

// putHandler puts each request body as a key, through the gRPC server, and responds with the code of its error.
func putHandler(conn *grpc.ClientConn) (http.Handler, error) {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			http.Error(w, err.Error(), http.StatusRequestEntityTooLarge)
			return
		}
		if _, err := pb.NewKVClient(conn).Put(r.Context(), &pb.PutRequest{Key: body}); err != nil {
			http.Error(w, status.Code(err).String(), http.StatusServiceUnavailable)
		}
	}), nil
}

// serveBoth serves gRPC and HTTP on one port. The test must stop the server, and read the result of Serve from ended.
func serveBoth(t *testing.T, n *fakeNode) (s *Server, addr string, ended <-chan error) {
	t.Helper()
	s = newServer(t, n, Config{})
	if err := s.SetHTTPHandler(putHandler); err != nil {
		t.Fatal(err)
	}
	l, done := listen(t), make(chan error, 1)
	go func() { done <- s.Serve(l) }()
	return s, l.Addr().String(), done
}

// post returns status code 0 if the request fails.
func post(t *testing.T, addr, body string) (code int, response string) {
	t.Helper()
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	resp, err := client.Post("http://"+addr+"/", "text/plain", strings.NewReader(body))
	if err != nil {
		return 0, err.Error()
	}
	defer func() { _ = resp.Body.Close() }()
	text, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, strings.TrimSpace(string(text))
}

func postAsync(t *testing.T, addr, body string) <-chan int {
	done := make(chan int, 1)
	go func() {
		code, _ := post(t, addr, body)
		done <- code
	}()
	return done
}

func wantServed(t *testing.T, ended <-chan error) {
	t.Helper()
	if err := <-ended; err != nil {
		t.Errorf("Serve: got %v, want no error", err)
	}
}

// TestGRPCAndHTTPShareOnePort: requests over HTTP are admitted like those over gRPC.
func TestGRPCAndHTTPShareOnePort(t *testing.T) {
	n := newFakeNode()
	n.response = &pb.PutResponse{}
	s, addr, ended := serveBoth(t, n)
	conn, err := membership.Dial(addr)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	if _, err := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("g")}); err != nil {
		t.Errorf("Put over gRPC: got %v, want no error", err)
	}
	if code, text := post(t, addr, "h"); code != http.StatusOK {
		t.Errorf("put over HTTP: got %d %s, want %d", code, text, http.StatusOK)
	}
	n.fence.Store(&base.Fenced{})
	if code, text := post(t, addr, "h"); code != http.StatusServiceUnavailable || text != codes.Unavailable.String() {
		t.Errorf("put over HTTP on a fenced node: got %d %s, want %d %s",
			code, text, http.StatusServiceUnavailable, codes.Unavailable)
	}
	if code, _ := post(t, addr,
		strings.Repeat("x", bodyBytes(eval.MaxRequestBytes)+1)); code != http.StatusRequestEntityTooLarge {
		t.Errorf("too large a body: got %d, want %d", code, http.StatusRequestEntityTooLarge)
	}
	if len(n.keys) != 2 || string(n.keys[0]) != "g" || string(n.keys[1]) != "h" {
		t.Errorf("wrote the keys %q, want g and h", n.keys)
	}
	s.Stop()
	wantServed(t, ended)
	if code, text := post(t, addr, "h"); code != 0 {
		t.Errorf("request after the stop: got %d %s, want no connection", code, text)
	}
}

func TestGracefulStopDrainsHTTP(t *testing.T) {
	n := newFakeNode()
	held := holdWrite(n)
	s, addr, ended := serveBoth(t, n)
	// lasts until the server ends it
	watch, err := healthpb.NewHealthClient(s.web.conn).Watch(t.Context(), &healthpb.HealthCheckRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := watch.Recv(); err != nil {
		t.Fatal(err)
	}
	put := postAsync(t, addr, "k")
	<-held.started
	stopped := stop(s)
	select {
	case <-stopped:
		t.Fatal("the server stopped during a request")
	case code := <-put:
		t.Fatalf("the request ended before the node responded: %d", code)
	case held.respond <- struct{}{}:
	}
	if code := <-put; code != http.StatusOK {
		t.Errorf("request during the stop: got %d, want %d", code, http.StatusOK)
	}
	<-stopped
	wantServed(t, ended)
}

func TestStopAbortsHTTP(t *testing.T) {
	n := newFakeNode()
	held := holdWrite(n)
	s, addr, ended := serveBoth(t, n)
	put := postAsync(t, addr, "k")
	<-held.started
	stopped := stop(s)
	s.Stop()
	<-stopped
	if code := <-put; code == http.StatusOK {
		t.Errorf("aborted request: got %d, want a failure", code)
	}
	wantServed(t, ended)
}

func TestStopBeforeServe(t *testing.T) {
	s := newServer(t, newFakeNode(), Config{})
	if err := s.SetHTTPHandler(putHandler); err != nil {
		t.Fatal(err)
	}
	s.Stop()
}

func TestCallCounts(t *testing.T) {
	n := newFakeNode()
	n.response = &pb.PutResponse{}
	s := newServer(t, n, Config{})
	conn := connect(t, s, listen(t))
	kv := pb.NewKVClient(conn)
	for _, key := range []string{"a", "b", ""} { // the last is invalid
		_, _ = kv.Put(t.Context(), &pb.PutRequest{Key: []byte(key)})
	}
	watch, err := healthpb.NewHealthClient(conn).Watch(t.Context(), &healthpb.HealthCheckRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := watch.Recv(); err != nil {
		t.Fatal(err)
	}
	_ = conn.Invoke(t.Context(), "/no.such/Method", &pb.PutRequest{}, &pb.PutResponse{})
	got := map[string]CallCount{}
	for _, c := range s.CallCounts() {
		got[c.Method] = c
	}
	if c := got["Put"]; c.Service != "etcdserverpb.KV" || c.Kind != "unary" || c.Started != 3 ||
		c.Ended[codes.OK] != 2 || c.Ended[codes.InvalidArgument] != 1 {
		t.Errorf("Put: got %+v, want 3 unary calls: 2 OK, 1 InvalidArgument", c)
	}
	if c := got["Watch"]; c.Kind != "server_stream" || c.Started != 1 || len(c.Ended) != 0 {
		t.Errorf("Watch: got %+v, want one server stream that has not ended", c)
	}
	if len(got) != 2 {
		t.Errorf("got %v, want counts of 2 methods", got)
	}
}
