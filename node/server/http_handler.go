package server

import (
	"encoding/json"
	"errors"
	"iter"
	"log/slog"
	"maps"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/node/console"
	"github.com/cairndb/cairn/node/rest"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/raftgroup"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/version"
)

// gatewayRoute is the route of the JSON gateway. Each request becomes a call, which needs its own permission.
const gatewayRoute = "/v3/"

// HTTPConfig configures an HTTPHandler.
type HTTPConfig struct {
	// Conn is a connection to this node's gRPC server.
	Conn *grpc.ClientConn
	// Version is the version of etcd whose API is served.
	Version string
	// Address returns the advertised address of the node.
	Address func() string
	// IsMember reports whether the node is part of a cluster.
	IsMember func() bool
	// Live returns an error if the process itself is unhealthy, such as when its store cannot be read.
	Live func() error
	// HasLeader reports whether the node knows a leader for the default keyspace.
	HasLeader func() bool
	// RoundTrip returns the time of a round trip to other nodes without any queue. It may be nil.
	RoundTrip func() time.Duration
	// Alarms returns the alarms that the node knows of.
	Alarms func() []*pb.AlarmMember
	// Keyspace returns the keyspace that a port is bound to, or "" for the default keyspace.
	Keyspace func(port int) string
	// Metrics serves /metrics.
	Metrics http.Handler
	// Console serves the stream of the console; nil: there is no console.
	Console http.Handler
	// Authorize returns a handler that refuses callers without the permission.
	Authorize func(route string, needs authz.Permissions, next http.Handler) http.Handler
	Logger    *slog.Logger
}

// Validate returns an error if a field is missing.
func (c *HTTPConfig) Validate() error {
	if c.Conn == nil || c.Version == "" || c.IsMember == nil || c.Live == nil || c.HasLeader == nil ||
		c.Alarms == nil || c.Keyspace == nil || c.Metrics == nil ||
		c.Address == nil || c.Authorize == nil || c.Logger == nil {
		return errors.New("HTTP handler: incomplete configuration")
	}
	return nil
}

// HTTPHandler serves a node's HTTP endpoints: the REST API, and etcd's /version, /health, /metrics and JSON gateway.
//
// It has no access to the node itself. Requests that need the node go through a connection to its own gRPC server, so
// that all rules for clients apply: admission, the choice of the keyspace, and time limits.
type HTTPHandler struct {
	http.Handler
	routes                map[string]authz.Permissions
	healthy, unhealthy    atomic.Uint64
	leader, leaderChanges atomic.Uint64 // of the default keyspace's first range
}

// OnReplicaChanged implements store.ReplicaObserver, for the metric of leader changes.
func (h *HTTPHandler) OnReplicaChanged(c raftgroup.StateChange) {
	if c.Range != base.RangeDefault || c.LeaderNode == 0 {
		return
	}
	if was := h.leader.Swap(uint64(c.LeaderNode)); was != 0 && was != uint64(c.LeaderNode) {
		h.leaderChanges.Add(1)
	}
}

// LeaderChanges returns how often the leader of the default keyspace's first range has changed, as far as this node
// observed.
func (h *HTTPHandler) LeaderChanges() uint64 { return h.leaderChanges.Load() }

// NewHTTPHandler returns an HTTPHandler.
func NewHTTPHandler(cfg HTTPConfig) (*HTTPHandler, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	gateway, err := newGateway(&cfg)
	if err != nil {
		return nil, err
	}
	api, err := rest.NewHandler(cfg.Conn)
	if err != nil {
		return nil, err
	}
	h := &HTTPHandler{routes: make(map[string]authz.Permissions)}
	mux := http.NewServeMux()
	handle := func(route string, needs authz.Permissions, next http.Handler) {
		h.routes[route] = needs
		mux.Handle(route, cfg.Authorize(route, needs, next))
	}
	handle(gatewayRoute, authz.User, overWebSocket(gateway))
	handle("/v3/auth/authenticate", authz.Public, gateway)
	handle(rest.Prefix, authz.Viewer, api)
	docs := rest.NewDocs()
	handle("GET "+rest.DocsPath, authz.Public, docs)
	handle("GET "+rest.OpenAPIPath, authz.Public, docs)
	handle("/version", authz.Public, onlyGET(cfg.serveVersion))
	handle("/metrics", authz.Viewer, cfg.Metrics)
	handle("GET /config/{name}", authz.Viewer, http.HandlerFunc(cfg.serveConfig))
	if cfg.Console != nil {
		handle("GET /{$}", authz.Public, http.HandlerFunc(console.ServeFile))
		handle("GET /console/{name}", authz.Public, http.HandlerFunc(console.ServeFile))
		handle("GET /console/stream", authz.Viewer, cfg.Console)
	}
	k := &checker{cfg: &cfg}
	probe := func(route string, f http.HandlerFunc) { handle(route, authz.Public, asAdmin(onlyGET(f))) }
	probe("/health", h.health(k))
	k.install(probe, "livez", k.livez())
	k.install(probe, "readyz", k.readyz())
	h.Handler = refuseCrossOrigin(cfg.Address, legacyPaths(mux))
	return h, nil
}

// Routes returns the patterns that the handler serves, with their permissions.
func (h *HTTPHandler) Routes() iter.Seq2[string, authz.Permissions] { return maps.All(h.routes) }

// HealthChecks returns how often /health answered healthy and unhealthy.
func (h *HTTPHandler) HealthChecks() (healthy, unhealthy uint64) {
	return h.healthy.Load(), h.unhealthy.Load()
}

// asAdmin lets a health check make calls for which its caller has no permission. It reveals only whether they succeed.
func asAdmin(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		next.ServeHTTP(w, r.WithContext(caller.NewContext(r.Context(), caller.Caller{Kind: caller.LocalAdmin})))
	})
}

// legacyPaths serves the paths that clients of etcd 3.3 use.
func legacyPaths(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if rest, ok := strings.CutPrefix(r.URL.Path, "/v3beta/"); ok {
			r.URL.Path = "/v3/" + rest
		}
		next.ServeHTTP(w, r)
	})
}

// onlyGET allows only GET, as etcd does on its own pages.
func onlyGET(f http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet {
			w.Header().Set("Allow", http.MethodGet)
			http.Error(w, "Method Not Allowed", http.StatusMethodNotAllowed)
			return
		}
		f(w, r)
	}
}

// serveVersion returns the version of etcd that clients should assume. A cluster version is reported only once the node
// is a member.
func (c *HTTPConfig) serveVersion(w http.ResponseWriter, _ *http.Request) {
	v := version.Versions{Server: c.Version, Cluster: "not_decided", Storage: "unknown"}
	if c.IsMember() {
		v.Cluster, v.Storage = version.Cluster(c.Version)+".0", version.Cluster(c.Version)+".0"
	}
	w.Header().Set("Content-Type", "application/json")
	writeJSON(w, &v)
}

// writeJSON writes v as JSON. It ignores write errors, which mean that the client is gone.
func writeJSON(w http.ResponseWriter, v any) {
	b, err := json.Marshal(v)
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	_, _ = w.Write(b)
}
