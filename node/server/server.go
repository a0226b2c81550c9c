// Package server accepts the connections of a node, admits their calls, and serves HTTP and metrics. It holds no
// cluster state.
//
// A request is charged to the node's memory before it is read (requests.go). It passes admission.go and authorize.go,
// and then reaches its handler in node/etcdapi or node/admin. Its response counts against the memory budget of
// backlog.go until the client has read it.
package server

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	// Accept compressed requests, as etcd does. MaxRecvMsgSize limits the decompressed size.
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	_ "google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/reflection"

	"github.com/cairndb/cairn/api/batchpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/batch"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/node/admin"
	"github.com/cairndb/cairn/node/etcdapi"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/operations"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/service"
	"github.com/cairndb/cairn/node/tracing"
	"github.com/cairndb/cairn/transport"
)

// Config configures a Server.
type Config struct {
	Bootstrap service.Bootstrap
	Dial      membership.Dialer // connects to other nodes for the cluster status
	Acceptor  Acceptor          // nil: all callers are insecure
	Logger    *slog.Logger
	Tracer    *tracing.Tracer // nil: calls are not traced
	// Budget limits the memory of requests and responses. Default: a budget for memory.DefaultLimit.
	Budget *memory.Budget
	// Guard admits calls. Default: one that knows no users.
	Guard *authz.Guard
	// UnixMicros reads the wall clock. Default: that of the machine.
	UnixMicros func() int64
	// KeyspaceByPort maps listener ports to keyspaces. A request that names no keyspace gets the keyspace of its port.
	KeyspaceByPort map[int]string
	// Leaving reports whether the node is being decommissioned. Call Server.UpdateHealth when that changes. Default:
	// never.
	Leaving func() bool
	// Preparing reports whether the node serves, but a deployment must not continue yet. It may be nil. Call
	// Server.UpdateHealth when its result changes.
	Preparing func() bool
	// OnMemberCall is called with the caller's host if another node opens a stream of frames before this node is a
	// member. It may be nil.
	OnMemberCall func(host string)

	MaxRequestBytes int           // the maximum size of a write
	MaxTxnOps       int           // the maximum number of operations in a transaction
	RequestTimeout  time.Duration // limits every client request
	StatusTimeout   time.Duration // limits the wait for a node's response to a status request
	ConnectionAge   time.Duration // the age of a connection at which its client is asked to reconnect; 0: never
}

// EnsureDefaults sets fields that are zero.
func (c *Config) EnsureDefaults() {
	if c.Dial == nil {
		c.Dial = membership.Dial
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.UnixMicros == nil {
		c.UnixMicros = func() int64 { return time.Now().UnixMicro() }
	}
	if c.Leaving == nil {
		c.Leaving = func() bool { return false }
	}
	if c.OnMemberCall == nil {
		c.OnMemberCall = func(string) {}
	}
	if c.Budget == nil {
		c.Budget = memory.NewBudget(memory.DefaultLimit)
	}
	if c.Guard == nil {
		c.Guard = authz.NewGuard(c.Logger, c.UnixMicros)
	}
	c.MaxRequestBytes = cmp.Or(c.MaxRequestBytes, eval.MaxRequestBytes)
	c.MaxTxnOps = cmp.Or(c.MaxTxnOps, eval.MaxTxnOps)
	c.RequestTimeout = cmp.Or(c.RequestTimeout, base.RequestTimeout)
	c.StatusTimeout = cmp.Or(c.StatusTimeout, operations.StatusTimeout)
}

// Validate returns all problems, joined.
func (c *Config) Validate() error {
	var errs []error
	if c.Bootstrap == nil {
		errs = append(errs, errors.New("missing Bootstrap"))
	}
	if c.MaxRequestBytes < 0 || c.MaxTxnOps < 0 || c.RequestTimeout < 0 || c.StatusTimeout < 0 {
		errs = append(errs, errors.New("limits must not be negative"))
	}
	return errors.Join(errs...)
}

// Server is a gRPC server with all services of a node, and optionally HTTP on the same listeners (http.go). Other
// services, such as the transport, can be registered before Serve.
type Server struct {
	*grpc.Server // serves the clients

	peers      *grpc.Server // serves the other nodes; see peers.go
	servePeers sync.Once
	readers    map[string]*requestReader // of the streams, by full method name

	cfg     Config
	node    *service.Node
	etcd    *etcdapi.API
	cluster *admin.Cluster

	health      *health.Server
	healthMu    sync.Mutex              // orders the updates of health
	serving     atomic.Bool             // see SetServing
	late        map[string]*lateService // by name
	calls       *callTracker            // the active calls, which a stop drains
	counts      callCounters
	lastRequest atomic.Int64 // when the last unary request of a client began, in Unix nanoseconds
	// methods returns the permissions by full method name. It is first called by Serve, when all services are
	// registered.
	methods func() (map[string]*authz.Method, error)

	traffic traffic
	web     web
	gate    connGate // hands accepted connections to their server

	keyspaceCounts keyspaceCounts
}

// NewServer returns a server. It serves nothing before Serve, but must be stopped even if it never serves.
func NewServer(cfg Config) (*Server, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("server: %w", err)
	}
	node := service.NewNode(service.Config{
		Bootstrap:       cfg.Bootstrap,
		Dial:            cfg.Dial,
		Logger:          cfg.Logger,
		Guard:           cfg.Guard,
		UnixMicros:      cfg.UnixMicros,
		KeyspaceByPort:  cfg.KeyspaceByPort,
		MaxRequestBytes: cfg.MaxRequestBytes,
		MaxTxnOps:       cfg.MaxTxnOps,
		RequestTimeout:  cfg.RequestTimeout,
		StatusTimeout:   cfg.StatusTimeout,
		Security:        cfg.security,
	})
	s := &Server{
		cfg:     cfg,
		node:    node,
		etcd:    etcdapi.New(node),
		late:    make(map[string]*lateService),
		readers: make(map[string]*requestReader),
		health:  health.NewServer(),
		calls:   newCalls(),
		gate:    newConnGate(cfg.Acceptor, cfg.Budget, cfg.Logger),
	}
	s.methods = sync.OnceValues(s.declareMethods)
	s.counts.record = s.recordEvent
	s.Server = s.newGRPCServer(grpc.Creds(s.gate), grpc.NumStreamWorkers(uint32(streamWorkers)),
		grpc.StaticStreamWindowSize(memory.RequestWindowBytes))
	s.peers = s.newGRPCServer(grpc.Creds(peerGate{s.gate}), grpc.StaticStreamWindowSize(base.ServerWindowBytes))
	s.register()
	s.SetServing(false)
	return s, nil
}

// maxMessageBytes returns the size of the largest message of gRPC. A frame between nodes may be larger than a client's
// request. The handler limits the latter, so that the client gets etcd's error.
func (c *Config) maxMessageBytes() int {
	return max(c.MaxRequestBytes, base.MaxFrameBytes) + transport.RequestOverheadBytes
}

func (s *Server) newGRPCServer(options ...grpc.ServerOption) *grpc.Server {
	return grpc.NewServer(append(options,
		grpc.MaxHeaderListSize(httpHeaderBytes),
		grpc.MaxRecvMsgSize(s.cfg.maxMessageBytes()),
		grpc.WaitForHandlers(true), // no handler uses the node after a stop
		grpc.MaxConcurrentStreams(serverStreams),
		grpc.WriteBufferSize(serverBufferBytes),
		grpc.StaticConnWindowSize(base.ServerWindowBytes),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: clientKeepAliveMin}),
		dial.ServerKeepalive(s.cfg.ConnectionAge),
		grpc.ForceServerCodecV2(batch.Codec{CodecV2: newCodec(&s.traffic)}),
		grpc.InTapHandle(s.checkBeforeRead),
		grpc.UnaryInterceptor(s.interceptUnary),
		grpc.StreamInterceptor(s.interceptStream),
	)...)
}

func (s *Server) register() {
	s.etcd.Register(s)
	batches := batch.NewServer(s.etcd.KV(), chargeBatched(s.interceptUnary), newCodec(&s.traffic))
	batchpb.RegisterBatchServer(s, &batchService{server: batches})
	s.cluster = admin.Register(s, s.node)
	healthpb.RegisterHealthServer(s, s.health)
	reflection.Register(s)
}

// Provide gives the server the node's parts, once the node is a member of a cluster. Requests that need them waited
// until now (admission.go).
func (s *Server) Provide(p service.Parts) { s.node.Provide(p) }

// Cluster returns the Cluster service, for callers in the same process. Call its methods only after Provide.
func (s *Server) Cluster() *admin.Cluster { return s.cluster }

// EnableHTTP serves HTTP on the listeners of the gRPC server. live returns an error if the process itself is
// unhealthy.
func (s *Server) EnableHTTP(live func() error, metrics http.Handler) (h *HTTPHandler, err error) {
	err = s.SetHTTPHandler(func(conn *grpc.ClientConn) (http.Handler, error) {
		h, err = NewHTTPHandler(HTTPConfig{
			Conn:      conn,
			Version:   etcdapi.EtcdVersion,
			Live:      live,
			Metrics:   metrics,
			Authorize: s.authorizeHTTP,
			Logger:    s.node.Logger,
			Address:   func() string { return s.node.Identity().Address },
			IsMember:  func() bool { return s.node.Identity().ClusterID != 0 },
			HasLeader: func() bool { return s.etcd.HasLeader(base.KeyspaceDefault, nil) },
			RoundTrip: s.node.Distance,
			Alarms: func() []*pb.AlarmMember {
				if n := s.node.Parts(); n != nil {
					return n.Maintenance.Raised()
				}
				return nil
			},
			Keyspace: func(port int) string { return s.node.KeyspaceByPort[port] },
			Console:  http.HandlerFunc(s.streamConsole),
		})
		return h, err
	})
	return h, err
}

// SetServing sets whether the node serves client requests: true once the cluster has registered its start, false when
// it stops or is fenced. The health service reports it. Fencing also ends all watches, so that their clients go to
// another node.
func (s *Server) SetServing(serving bool) {
	if n := s.node.Parts(); n != nil && !serving {
		if err := n.Members.CheckServing(); err != nil {
			s.etcd.EndWatches(err)
		}
	}
	s.serving.Store(serving)
	s.UpdateHealth()
}

// UpdateHealth sets the status of the health service. A node that is leaving still serves, but reports that it does
// not. So load balancers and clients go elsewhere before it exits.
func (s *Server) UpdateHealth() {
	s.healthMu.Lock()
	defer s.healthMu.Unlock()
	st := healthpb.HealthCheckResponse_NOT_SERVING
	if s.serving.Load() && !s.cfg.Leaving() && (s.cfg.Preparing == nil || !s.cfg.Preparing()) {
		st = healthpb.HealthCheckResponse_SERVING
	}
	s.health.SetServingStatus("", st)
	s.health.SetServingStatus(pb.KV_ServiceDesc.ServiceName, st)
}
