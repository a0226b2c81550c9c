package server

import (
	"cmp"
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/node/security/authz"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
)

// grpcNode is a gRPC server with fixed responses. It also provides the other dependencies of an HTTPHandler. node/e2e
// tests the handler with a real node.
type grpcNode struct {
	pb.UnimplementedKVServer
	pb.UnimplementedClusterServer
	health *health.Server

	alarms     []*pb.AlarmMember
	readErr    error
	hang       bool // reads wait until their context ends
	members    []*pb.Member
	live       error
	leaderless bool
	joining    bool           // no member yet
	keyspaces  []string       // named by the last read
	watches    pb.WatchServer // nil: unimplemented, as are leases
	leases     pb.LeaseServer
}

func (n *grpcNode) Range(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	n.keyspaces = metadata.ValueFromIncomingContext(ctx, base.KeyspaceHeader)
	if n.hang {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return &pb.RangeResponse{Count: 1 << 60}, n.readErr
}

func (n *grpcNode) MemberList(context.Context, *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	return &pb.MemberListResponse{Header: &pb.ResponseHeader{MemberId: 1}, Members: n.members}, nil
}

// serve returns a handler that uses n until the test ends.
func (n *grpcNode) serve(t *testing.T) http.Handler {
	t.Helper()
	l := bufconn.Listen(1 << 16)
	s := grpc.NewServer()
	n.health = health.NewServer()
	n.members = []*pb.Member{{ID: 1}, {ID: 2, IsLearner: true}}
	pb.RegisterKVServer(s, n)
	pb.RegisterMaintenanceServer(s, pb.UnimplementedMaintenanceServer{})
	pb.RegisterClusterServer(s, n)
	pb.RegisterLeaseServer(s, cmp.Or[pb.LeaseServer](n.leases, pb.UnimplementedLeaseServer{}))
	pb.RegisterWatchServer(s, cmp.Or[pb.WatchServer](n.watches, pb.UnimplementedWatchServer{}))
	healthpb.RegisterHealthServer(s, n.health)
	ended := make(chan error, 1)
	go func() { ended <- s.Serve(l) }()
	conn, err := grpc.NewClient("passthrough:///test", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = conn.Close()
		s.Stop()
		if err := <-ended; err != nil && !errors.Is(err, grpc.ErrServerStopped) { // stopped before it served
			t.Error(err)
		}
	})
	h, err := NewHTTPHandler(HTTPConfig{
		Conn: conn, Version: "3.6.0", IsMember: func() bool { return !n.joining }, Live: func() error { return n.live },
		HasLeader: func() bool { return !n.leaderless }, Alarms: func() []*pb.AlarmMember { return n.alarms },
		Address:  func() string { return "node1.example:7400" },
		Keyspace: func(port int) string { return map[int]string{7: "shards"}[port] },
		Metrics: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			_, _ = io.WriteString(w, "metrics\n")
		}),
		Authorize: func(_ string, _ authz.Permissions, next http.Handler) http.Handler { return next },
		Logger:    slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	return h
}

func respond(h http.Handler, r *http.Request) (code int, body string) {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w.Code, w.Body.String()
}

func wantGet(t *testing.T, h http.Handler, path string, code int, body string) {
	t.Helper()
	if gotCode, got := respond(h, httptest.NewRequest(http.MethodGet, path, nil)); gotCode != code || got != body {
		t.Errorf("GET %s: got %d %q, want %d %q", path, gotCode, got, code, body)
	}
}

// TestHealthResponses: the responses are exactly those of etcd 3.7.3.
func TestHealthResponses(t *testing.T) {
	noSpace := []*pb.AlarmMember{{Alarm: pb.AlarmType_NOSPACE}}
	corrupt := []*pb.AlarmMember{{Alarm: pb.AlarmType_CORRUPT}}
	const allReady = "[+]data_corruption ok\n[+]serializable_read ok\n" +
		"[+]linearizable_read ok\n[+]non_learner ok\n[+]serving ok\nok\n"
	for _, c := range []struct {
		node grpcNode
		path string
		code int
		body string
	}{
		{grpcNode{}, "/health", 200, `{"health":"true","reason":""}`},
		{grpcNode{alarms: noSpace}, "/health", 503, `{"health":"false","reason":"ALARM NOSPACE"}` + "\n"},
		{grpcNode{alarms: noSpace}, "/health?exclude=NOSPACE", 200, `{"health":"true","reason":""}`},
		{grpcNode{alarms: corrupt}, "/health?exclude=NOSPACE", 503,
			`{"health":"false","reason":"ALARM CORRUPT"}` + "\n"},
		{grpcNode{readErr: rpctypes.ErrGRPCNoLeader}, "/health", 503,
			`{"health":"false","reason":"RAFT NO LEADER"}` + "\n"},
		{grpcNode{readErr: rpctypes.ErrGRPCNoLeader}, "/health?serializable=true",
			200, `{"health":"true","reason":""}`},
		{grpcNode{readErr: rpctypes.ErrGRPCTimeout}, "/health", 503,
			`{"health":"false","reason":"RANGE ERROR:etcdserver: request timed out"}` + "\n"},
		{grpcNode{leaderless: true, hang: true}, "/health", 503, `{"health":"false","reason":"RAFT NO LEADER"}` + "\n"},
		{grpcNode{leaderless: true, hang: true}, "/health?serializable=true", 200, `{"health":"true","reason":""}`},
		{grpcNode{leaderless: true, hang: true}, "/readyz/linearizable_read", 503,
			"[-]linearizable_read failed: etcdserver: no leader\n\n"},
		{grpcNode{
			readErr: status.Error(codes.DeadlineExceeded, "stream terminated by RST_STREAM with error code: CANCEL"),
		}, "/health", 503, `{"health":"false","reason":"RANGE ERROR:context deadline exceeded"}` + "\n"},
		{grpcNode{hang: true}, "/health", 503,
			`{"health":"false","reason":"RANGE ERROR:context deadline exceeded"}` + "\n"},
		{grpcNode{}, "/livez", 200, "ok\n"},
		{grpcNode{}, "/livez?verbose", 200, "[+]serializable_read ok\nok\n"},
		{grpcNode{readErr: rpctypes.ErrGRPCNoLeader, joining: true}, "/livez", 200, "ok\n"},
		{grpcNode{live: errors.New("the disk is gone")}, "/livez", 503,
			"[-]serializable_read failed: the disk is gone\n\n"},
		{grpcNode{}, "/readyz", 200, "ok\n"},
		{grpcNode{}, "/readyz?verbose", 200, allReady},
		{grpcNode{alarms: noSpace}, "/readyz", 200, "ok\n"},
		{grpcNode{alarms: corrupt}, "/readyz/data_corruption", 503,
			"[-]data_corruption failed: alarm activated: CORRUPT\n\n"},
		{grpcNode{readErr: rpctypes.ErrGRPCNoLeader}, "/readyz/serializable_read", 200, "ok\n"},
		{grpcNode{readErr: rpctypes.ErrGRPCNoLeader}, "/readyz/linearizable_read", 503,
			"[-]linearizable_read failed: etcdserver: no leader\n\n"},
		{grpcNode{readErr: rpctypes.ErrGRPCNoLeader},
			"/readyz?exclude=linearizable_read&exclude=of_another_version", 200, "ok\n"},
		{grpcNode{}, "/version", 200, `{"etcdserver":"3.6.0","etcdcluster":"3.6.0","storage":"3.6.0"}`},
		{grpcNode{joining: true}, "/version", 200,
			`{"etcdserver":"3.6.0","etcdcluster":"not_decided","storage":"unknown"}`},
		{grpcNode{}, "/metrics", 200, "metrics\n"},
		{grpcNode{}, "/readyz/no_such", 404, "404 page not found\n"},
		{grpcNode{}, "/", 404, "404 page not found\n"},
	} {
		n := c.node
		wantGet(t, n.serve(t), c.path, c.code, c.body)
	}
}

func TestReadyzOfStoppingNode(t *testing.T) {
	n := &grpcNode{}
	h := n.serve(t)
	n.health.SetServingStatus("", healthpb.HealthCheckResponse_NOT_SERVING)
	code, body := respond(h, httptest.NewRequest(http.MethodGet, "/readyz", nil))
	if code != http.StatusServiceUnavailable || !strings.Contains(body, "[-]serving failed: ") ||
		!strings.Contains(body, "[+]linearizable_read ok") {
		t.Errorf("got %d %s, want %d, of which only the check \"serving\" fails",
			code, body, http.StatusServiceUnavailable)
	}
}

func TestReadyzOfNonVotingNode(t *testing.T) {
	n := &grpcNode{}
	h := n.serve(t)
	n.members = []*pb.Member{{ID: 1, IsLearner: true}}
	wantGet(t, h, "/readyz/non_learner", 503, "[-]non_learner failed: not supported for learner\n\n")
	n.members = []*pb.Member{{ID: 2}}
	wantGet(t, h, "/readyz/non_learner", 503, "[-]non_learner failed: this node is not in the member list\n\n")
}

func TestPagesAllowOnlyGet(t *testing.T) {
	h := (&grpcNode{}).serve(t)
	for _, path := range []string{"/health", "/livez", "/readyz/serving", "/version"} {
		w := httptest.NewRecorder()
		h.ServeHTTP(w, httptest.NewRequest(http.MethodPost, path, nil))
		if got := w.Header().Get("Allow"); w.Code != http.StatusMethodNotAllowed || got != http.MethodGet {
			t.Errorf("POST %s: got %d, Allow: %q; want %d, Allow: %q",
				path, w.Code, got, http.StatusMethodNotAllowed, http.MethodGet)
		}
	}
}

// compact removes the blanks that protojson inserts at random.
func compact(s string) string { return strings.ReplaceAll(s, `, "`, `,"`) }

func TestGateway(t *testing.T) {
	h := (&grpcNode{}).serve(t)
	for _, c := range []struct {
		path, body string
		code       int
		want       string
	}{
		{"/v3/kv/range", `{"key":"Zm9v","no_such_field":1}`, 200, `{"count":"1152921504606846976"}`},
		{"/v3beta/kv/range", `{"key":"Zm9v"}`, 200, `{"count":"1152921504606846976"}`},
		{"/v3/kv/range", `{bad`, 400,
			`{"code":3,"message":"invalid character 'b' looking for beginning of object key string"}`},
		{"/v3/lease/grant", `{"TTL":"10"}`, 501, `{"code":12,"message":"method LeaseGrant not implemented"}`},
		{"/v3/watch", `{"create_request":{"key":"Zm9v"}}`, 501,
			`{"error":{"code":12,"message":"method Watch not implemented"}}` + "\n"},
		{"/v3/no/such", `{}`, 404, `{"code":5,"message":"Not Found"}`},
	} {
		code, got := respond(h, httptest.NewRequest(http.MethodPost, c.path, strings.NewReader(c.body)))
		if code != c.code || compact(got) != c.want {
			t.Errorf("POST %s %s: got %d %q, want %d %q", c.path, c.body, code, compact(got), c.code, c.want)
		}
	}
}

// TestGatewayKeyspace: the header selects the keyspace, else the port.
func TestGatewayKeyspace(t *testing.T) {
	n := &grpcNode{}
	h := n.serve(t)
	for _, c := range []struct {
		port   int
		header string
		want   string
	}{
		{6, "", ""},
		{7, "", "shards"},
		{7, "Grpc-Metadata-Cairn-Keyspace", "mine"},
		{6, "Grpc-Metadata-Cairn-Keyspace", "mine"},
		{7, "Cairn-Keyspace", "mine"},
		{6, "Cairn-Keyspace", "mine"},
	} {
		r := httptest.NewRequest(http.MethodPost, "/v3/kv/range", strings.NewReader(`{"key":"Zm9v"}`))
		r = r.WithContext(context.WithValue(r.Context(), http.LocalAddrContextKey, &net.TCPAddr{Port: c.port}))
		if c.header != "" {
			r.Header.Set(c.header, "mine")
		}
		n.keyspaces = nil
		if code, body := respond(h, r); code != http.StatusOK {
			t.Fatalf("port %d, header %q: got %d %s, want %d", c.port, c.header, code, body, http.StatusOK)
		}
		if got := strings.Join(n.keyspaces, ","); got != c.want {
			t.Errorf("port %d, header %q: got keyspace %q, want %q", c.port, c.header, got, c.want)
		}
	}
}

// TestCrossOriginRequestIsRefused: a page of another origin must not write through a user's browser.
func TestCrossOriginRequestIsRefused(t *testing.T) {
	h := (&grpcNode{}).serve(t)
	r := httptest.NewRequest(http.MethodPost, "/v3/kv/range", strings.NewReader(`{"key":"Zm9v"}`))
	r.Header.Set("Origin", "https://elsewhere.example")
	r.Header.Set("Content-Type", "text/plain")
	if code, body := respond(h, r); code != http.StatusForbidden {
		t.Errorf("got %d %s, want %d", code, body, http.StatusForbidden)
	}
}

func TestHealthChecksAreCounted(t *testing.T) {
	n := &grpcNode{}
	h := n.serve(t)
	for range 3 {
		respond(h, httptest.NewRequest(http.MethodGet, "/health", nil))
	}
	n.readErr = rpctypes.ErrGRPCNoLeader
	respond(h, httptest.NewRequest(http.MethodGet, "/health", nil))
	if healthy, unhealthy := h.(*HTTPHandler).HealthChecks(); healthy != 3 || unhealthy != 1 {
		t.Errorf("got %d healthy and %d unhealthy, want 3 and 1", healthy, unhealthy)
	}
}

func TestHTTPConfigValidate(t *testing.T) {
	if _, err := NewHTTPHandler(HTTPConfig{}); err == nil {
		t.Error("empty configuration: got no error, want one")
	}
}

func TestReboundNamesAreRefused(t *testing.T) {
	h := (&grpcNode{}).serve(t)
	loopback, network := net.IPv4(127, 0, 0, 1), net.IPv4(10, 0, 0, 1)
	for _, c := range []struct {
		who          caller.Kind
		at           net.IP
		host, origin string
		want         int
	}{
		{caller.Insecure, loopback, "rebound.example:7400", "", http.StatusForbidden},
		{caller.Insecure, loopback, "127.0.0.1.rebound.example", "", http.StatusForbidden},
		{caller.Insecure, loopback, "[::1]:7400", "", http.StatusOK},
		{caller.Insecure, loopback, "Node1.example", "", http.StatusOK},
		{caller.Insecure, network, "balancer.example", "", http.StatusOK},
		{caller.Insecure, network, "rebound.example", "http://rebound.example", http.StatusForbidden},
		{caller.Insecure, network, "node1.example:7400", "http://node1.example:7400", http.StatusOK},
		{caller.User, loopback, "balancer.example", "https://balancer.example", http.StatusOK},
	} {
		ctx := context.WithValue(caller.NewContext(t.Context(), caller.Caller{Kind: c.who}),
			http.LocalAddrContextKey, &net.TCPAddr{IP: c.at})
		r := httptest.NewRequestWithContext(ctx, http.MethodPost,
			"http://"+c.host+"/v3/kv/range", strings.NewReader(`{"key":"Zm9v"}`))
		r.Header.Set("Origin", c.origin)
		if code, body := respond(h, r); code != c.want {
			t.Errorf("%+v: got %d %s", c, code, body)
		}
	}
}
