package node

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/rest"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/security/pki"
)

// permissionsFile lists the permissions of every method and route, so that a review sees each change.
const permissionsFile = "testdata/permissions.txt"

// forgedAdmin is what the HTTP handler tells the gRPC server about the local admin.
var forgedAdmin = fmt.Sprintf(`{"Kind":%d}`, caller.LocalAdmin)

// TestNoCallMissesItsCheck makes every call that a secure node serves, as every kind of caller that must be refused.
func TestNoCallMissesItsCheck(t *testing.T) {
	t.Parallel()
	c := newSecureNode(t, Config{})
	admin := c.admin(0)
	retry(c, clusterpb.NewClusterClient(admin).CreateKeyspace, &clusterpb.CreateKeyspaceRequest{
		Name:   "other",
		Single: true,
	})
	c.addPassword(t.Context(), admin, "boss", "root")
	c.addPassword(inKeyspace(t.Context(), "other"), admin, "boss", "root")
	c.grant(admin, "boss", "admin", "") // belongs to certificates of this name, and not to its passwords
	c.grant(admin, "neighbour", "root", "other")
	anonymous := c.dial(0, credentials.NewTLS(c.tls(admin, "", 0)))
	withRole := func(role string) *grpc.ClientConn {
		c.grant(admin, "a-"+role, role, "")
		return c.dialAs(0, admin, "a-"+role)
	}
	token := c.login(t.Context(), anonymous, "boss")
	methods := c.checkDeclarations()
	for _, who := range []struct {
		name  string
		conn  *grpc.ClientConn
		token string
		has   string // the permissions besides PUBLIC
	}{
		{"anonymous", anonymous, "", ""},
		{"made-up token", anonymous, "bm8gdG9rZW4", ""},
		{"altered token", anonymous, token[:12] + "_" + token[13:], ""},
		{"expired token", anonymous, c.expiredToken("boss"), ""},
		{"token of another keyspace", anonymous, c.login(inKeyspace(t.Context(), "other"), anonymous, "boss"), ""},
		{"certificate without a role", c.dialAs(0, admin, "stranger"), "", ""},
		{"root of another keyspace", c.dialAs(0, admin, "neighbour"), "", ""},
		{"join token", c.dial(0, c.joiner(admin)), "", "JOINER"},
		{"readwrite", withRole("readwrite"), "", "USER KEYS"},
		{"root", withRole("root"), "", "USER KEYS ROOT"},
		{"password of an admin's name", anonymous, token, "USER KEYS ROOT"},
		{"viewer", withRole("viewer"), "", "USER VIEWER"},
		{"operator", withRole("operator"), "", "USER VIEWER OPERATOR"},
		{"admin", withRole("admin"), "", "USER KEYS ROOT VIEWER OPERATOR ADMIN"},
		{"local admin", admin, "", "USER KEYS ROOT VIEWER OPERATOR ADMIN"},
	} {
		ctx := metadata.AppendToOutgoingContext(t.Context(), "cairn-caller-bin",
			forgedAdmin, rpctypes.TokenFieldNameGRPC, who.token)
		for method, needs := range methods {
			if slices.ContainsFunc(needs, func(p string) bool {
				return p == "PUBLIC" || slices.Contains(strings.Fields(who.has), p)
			}) {
				continue
			}
			if err := c.settled(func() error { return callEmpty(ctx, who.conn, method) }); !isRefusal(err) {
				t.Errorf("%s, %s: got %v, want a refusal", who.name, method, err)
			}
		}
	}

	foreign := c.tls(admin, "", 0)
	foreign.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		return foreignCertificate("boss")
	}
	for name, creds := range map[string]credentials.TransportCredentials{
		"no TLS":              insecure.NewCredentials(),
		"expired certificate": credentials.NewTLS(c.tls(admin, "boss", time.Microsecond)),
		"foreign CA":          credentials.NewTLS(foreign),
	} {
		conn := c.dial(0, creds)
		for method := range methods {
			if err := callEmpty(t.Context(), conn, method); status.Code(err) != codes.Unavailable {
				t.Errorf("%s, %s: got %v, want no connection", name, method, err)
			}
		}
	}
	c.checkRoutes(admin, token)
}

// TestAnonymousCallsAreLimited: a host without credentials cannot keep any number of requests open. Its users are not
// affected.
func TestAnonymousCallsAreLimited(t *testing.T) {
	t.Parallel()
	c := newSecureNode(t, Config{})
	admin := c.admin(0)
	c.addPassword(t.Context(), admin, "app", "root")
	conn := c.dial(0, credentials.NewTLS(c.tls(admin, "", 0)))
	withToken := metadata.AppendToOutgoingContext(t.Context(),
		rpctypes.TokenFieldNameGRPC, c.login(t.Context(), conn, "app"))
	const healthCheck = "/grpc.health.v1.Health/Check"
	flood, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	unfinished := func(method string) grpc.ClientStream {
		stream, err := conn.NewStream(flood, &grpc.StreamDesc{ClientStreams: true}, method)
		check(t, err)
		return stream
	}
	wantError(t, unfinished(pb.KV_Put_FullMethodName).RecvMsg(&emptypb.Empty{}), "user name is empty")
	for range 200 {
		unfinished(pb.Auth_Authenticate_FullMethodName)
	}
	c.eventually("the limit", func() error {
		unfinished(pb.Auth_Authenticate_FullMethodName) // the login above may have held a place
		if err := callEmpty(t.Context(), conn, healthCheck); !errors.Is(err, rpctypes.ErrGRPCRequestTooManyRequests) {
			return fmt.Errorf("a health check returned %v", err)
		}
		return nil
	})
	check(t, c.settled(func() error { _, err := put(withToken, conn); return err }))
	cancel()
	c.eventually("room for a call", func() error { return callEmpty(t.Context(), conn, healthCheck) })
}

// checkDeclarations compares the permissions of all methods with permissionsFile, and returns them.
func (c *testCluster) checkDeclarations() map[string][]string {
	methods := make(map[string][]string)
	for service, info := range c.nodes[0].server.GetServiceInfo() {
		for _, m := range info.Methods {
			declared, err := authz.LookupMethod("/" + service + "/" + m.Name)
			check(c.t, err)
			methods[declared.Name] = permissionNames(declared.Needs)
		}
	}
	var lines []string
	for name, needs := range methods {
		lines = append(lines, name+" "+strings.Join(needs, " "))
	}
	for route, needs := range c.nodes[0].http.Routes() {
		lines = append(lines, "HTTP "+route+" "+strings.Join(permissionNames(needs), " "))
	}
	slices.Sort(lines)
	want, err := os.ReadFile(permissionsFile)
	check(c.t, err)
	if got := strings.Join(lines, "\n") + "\n"; got != string(want) {
		c.t.Fatalf("the permissions differ from %s. If that is intended, write this there:\n%s", permissionsFile, got)
	}
	return methods
}

func permissionNames(set authz.Permissions) (names []string) {
	for _, p := range slices.Sorted(maps.Keys(clusterpb.Permission_name)) {
		if set&(1<<p) != 0 {
			names = append(names, strings.TrimPrefix(clusterpb.Permission_name[p], "PERMISSION_"))
		}
	}
	return names
}

// callEmpty calls a method of any kind with an empty request, and returns the error of its first response.
func callEmpty(ctx context.Context, conn *grpc.ClientConn, method string) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err != nil {
		return err
	}
	_, _ = stream.SendMsg(&emptypb.Empty{}), stream.CloseSend() // RecvMsg returns their errors
	return stream.RecvMsg(&emptypb.Empty{})
}

func isRefusal(err error) bool {
	return status.Code(err) == codes.PermissionDenied || status.Code(err) == codes.Unauthenticated ||
		errors.Is(err, rpctypes.ErrGRPCUserEmpty)
}

// checkRoutes requests every HTTP route, and every path of the JSON gateway.
func (c *testCluster) checkRoutes(admin *grpc.ClientConn, token string) {
	t := c.t
	request := func(cfg *tls.Config, token, method, path string) (code int, body string) {
		transport := &http.Transport{TLSClientConfig: cfg}
		defer transport.CloseIdleConnections()
		check(t, c.settled(func() error {
			message := `{"key":"aw=="}`
			if strings.HasPrefix(path, rest.Prefix) {
				message = "{}"
			}
			req, err := http.NewRequestWithContext(t.Context(), method,
				"https://"+c.cfgs[0].Listen+path, strings.NewReader(message))
			check(t, err)
			req.Header.Set("Grpc-Metadata-Cairn-Caller-Bin", base64.StdEncoding.EncodeToString([]byte(forgedAdmin)))
			req.Header.Set("Authorization", token)
			resp, err := (&http.Client{Transport: transport}).Do(req)
			if err != nil {
				return status.Error(codes.Unavailable, err.Error())
			}
			defer resp.Body.Close()
			raw, _ := io.ReadAll(resp.Body) // compared below
			code, body = resp.StatusCode, string(raw)
			if code >= http.StatusInternalServerError {
				return status.Error(codes.Unavailable, body)
			}
			return nil
		}))
		return code, body
	}
	anonymous, stranger, viewer := c.tls(admin, "", 0), c.tls(admin, "stranger", 0), c.tls(admin, "a-viewer", 0)
	for route, needs := range c.nodes[0].http.Routes() {
		if strings.HasPrefix(route, "/v3/") || route == rest.Prefix {
			continue // the gateway and the REST API follow below
		}
		path := strings.NewReplacer("GET ", "", "{name}", "x").Replace(route)
		for cfg, refusal := range map[*tls.Config]int{
			anonymous: http.StatusUnauthorized,
			stranger:  http.StatusForbidden,
			viewer:    http.StatusOK,
		} {
			if needs == authz.Public {
				refusal = http.StatusOK
			}
			code, body := request(cfg, "", http.MethodGet, path)
			if code == http.StatusNotFound { // admitted, but there is no such document
				code = http.StatusOK
			}
			if code != refusal {
				t.Errorf("GET %s: got %d %.100s, want %d", path, code, body, refusal)
			}
		}
	}
	routes, err := rest.Routes()
	check(t, err)
	operator := c.tls(admin, "a-operator", 0)
	for _, r := range routes {
		declared, err := authz.LookupMethod(r.FullMethod())
		check(t, err)
		refusals := map[*tls.Config]int{anonymous: http.StatusUnauthorized, stranger: http.StatusForbidden}
		if declared.Needs&authz.Viewer == 0 {
			refusals[viewer] = http.StatusForbidden
		}
		if declared.Needs == authz.Admin {
			refusals[operator] = http.StatusForbidden
		}
		for cfg, refusal := range refusals {
			if code, body := request(cfg, "", r.Method, regexp.MustCompile(`\{\w+}`).ReplaceAllString(r.Path,
				"1")); code != refusal || !strings.Contains(body, `"next":`) {
				t.Errorf("%s %s: got %d %.200s, want %d", r.Method, r.Path, code, body, refusal)
			}
		}
	}
	for _, path := range []string{
		"/api/v1/docs/../status", "/api/v1/docs/..%2fstatus", "//metrics", "/v3/../metrics", "/v3beta/../metrics",
		"/v3/%2e%2e/metrics", "/health/..%2fmetrics", "/%6detrics", "/debug/pprof/",
	} {
		if code, _ := request(anonymous, "", http.MethodGet, path); code == http.StatusOK {
			t.Errorf("GET %s is answered", path)
		}
	}
	for _, path := range gatewayPaths(t) {
		for _, path := range []string{path, strings.Replace(path, "/v3/", "/v3beta/", 1)} {
			if _, body := request(anonymous, "", http.MethodPost, path); !strings.Contains(body, "user name is empty") {
				t.Errorf("anonymous POST %s: got %s, want a refusal", path, body)
			}
		}
		if _, body := request(stranger, "", http.MethodPost, path); !strings.Contains(body, "permission denied") {
			t.Errorf("POST %s without a role: got %s, want a refusal", path, body)
		}
	}
	for cfg, token := range map[*tls.Config]string{anonymous: token, c.tls(admin, "a-readwrite", 0): ""} {
		if code, body := request(cfg, token, http.MethodPost, "/v3/kv/put"); code != http.StatusOK {
			t.Errorf("put with the token %q: got %d %s, want 200", token, code, body)
		}
	}
}

// gatewayPaths returns the paths of the JSON gateway, except that for logging in: from etcd's descriptors, and from the
// file for locks and elections.
func gatewayPaths(t *testing.T) (paths []string) {
	rules, err := os.ReadFile("../api/gateway.yaml")
	check(t, err)
	protoregistry.GlobalFiles.RangeFilesByPackage("etcdserverpb", func(f protoreflect.FileDescriptor) bool {
		for i := range f.Services().Len() {
			for methods, j := f.Services().Get(i).Methods(), 0; j < methods.Len(); j++ {
				rules = fmt.Appendln(rules, methods.Get(j).Options())
			}
		}
		return true
	})
	paths = regexp.MustCompile(`/v3/[a-z/-]+`).FindAllString(string(rules), -1)
	if !slices.Contains(paths, "/v3/kv/put") || !slices.Contains(paths, "/v3/lock/lock") {
		t.Fatalf("found only the paths %v", paths)
	}
	return slices.DeleteFunc(paths, func(p string) bool { return p == "/v3/auth/authenticate" })
}

// expiredToken logs in by a clock that is behind by the lifetime of a token.
func (c *testCluster) expiredToken(user string) (token string) {
	ctx, log := c.t.Context(), slog.New(slog.DiscardHandler)
	g := authz.NewGuard(log, func() int64 { return time.Now().Add(-authz.TokenLifetime).UnixMicro() })
	users := authz.NewStore(authz.StoreConfig{
		Guard:         g,
		Sys:           c.nodes[0].member.Load().router,
		IsProvisional: c.nodes[0].member.Load().members.IsProvisional,
		RolesFile:     filepath.Join(c.t.TempDir(), "roles"),
		Logger:        log,
	})
	defer users.Stop()
	method, err := authz.LookupMethod(pb.Auth_Authenticate_FullMethodName)
	check(c.t, err)
	c.eventually("the users", func() error { return users.Await(ctx, &authz.Call{Method: method}) })
	pass, err := g.Admit(ctx, authz.Call{Method: method})
	check(c.t, err)
	defer pass.End(nil)
	token, err = pass.Login(ctx, base.KeyspaceDefault, "default", user, passwordOf(user))
	check(c.t, err)
	return token
}

// joiner returns the credentials of a new store with a join token.
func (c *testCluster) joiner(admin *grpc.ClientConn) credentials.TransportCredentials {
	log := slog.New(slog.DiscardHandler)
	registry, err := membership.OpenRegistry(engine.NewMem(), log)
	check(c.t, err)
	options := authn.Options{
		Token: retry(c, clusterpb.NewTrustClient(admin).CreateToken, &clusterpb.CreateTokenRequest{}).Token,
	}
	options.EnsureDefaults()
	creds, err := authn.Open(authn.Config{
		Options:  options,
		StoreDir: c.t.TempDir(),
		Host:     "127.0.0.1",
		New:      true,
		Identity: func() *metapb.StoreIdentity { return &metapb.StoreIdentity{} },
		Registry: registry,
		Now:      time.Now,
		Logger:   log,
	})
	check(c.t, err)
	return creds.ToMembers()
}

// foreignCertificate returns a certificate from the CA of another cluster.
func foreignCertificate(user string) (*tls.Certificate, error) {
	ca, err := pki.NewAuthority(1, 1, time.Now())
	if err != nil {
		return nil, err
	}
	key, err := pki.NewKey()
	if err != nil {
		return nil, err
	}
	der, err := ca.Sign(pki.UserTemplate(user, time.Now(), time.Hour), key.Public())
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, err
}

// tls returns the configuration of a client with a new certificate, or without one for an empty name.
func (c *testCluster) tls(admin *grpc.ClientConn, name string, ttl time.Duration) *tls.Config {
	c.t.Helper()
	cfg, _ := c.certificate(admin, cmp.Or(name, "unused"), ttl)
	if name == "" {
		cfg.Certificates = nil
	}
	return cfg
}
