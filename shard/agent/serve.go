// Package agent attaches a database to a Cairn node that runs in another process of the same machine.
// docs/how-to/agents.md describes the protocol. The node's side of it is node/shards/agentclient.
package agent

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"net"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
)

// server implements agentpb.AgentServer.
type server struct {
	agentpb.UnimplementedAgentServer
	storage  shard.Storage // nil if raft is set
	raft     shard.Raft
	database any // storage or raft, for the optional interfaces
	file     *leaseFile
	calls    sync.RWMutex // read-locked during each call to the storage, so that Attach can wait for them

	failoverAfter atomic.Uint64 // nanoseconds; 0 without a session

	mu       sync.Mutex
	session  *session // nil before the first Attach
	stopping bool
	requests map[*atomic.Uint64]shard.ID // request counters of the copies that have served since the last Lend
	notified map[uint32]bool             // shards that called Copy.Notify since Watch last sent them
}

// session lasts from an Attach until the next one, or until the node ends its Watch.
type session struct {
	id       uint64
	lastLend uint64 // sequence number of the last Lend
	group    string
	ctx      context.Context
	end      context.CancelFunc
	notify   chan struct{} // capacity 1
	lent     chan struct{} // signals each Lend; capacity 1
	// handingOver has, by slot, the epoch whose right has ended for a hand-over. server.mu guards it.
	handingOver map[uint32]uint64
}

var errSessionEnded = status.Error(codes.FailedPrecondition, "the session has ended: attach again")

// Serve lets the Cairn node of this machine manage the copies of s through a Unix socket. Start that node with
//
//	cairn start --agent group=orders,socket=/run/orders.sock,endpoint=10.0.0.1:7500 ...
//
// Serve also creates the file LeasePath(socket). When ctx ends, it waits for the node to hand over the shards that s
// leads. That ends when the hand-overs have made no progress for 10 seconds, or when the node has been silent for that
// long. The hand-overs of asynchronous shards get a minute more. No copy leads after Serve returns. Either
// process may restart without the other.
// Only this process's Unix user and root can connect to the socket.
func Serve(ctx context.Context, socket string, s shard.Storage) error {
	return ServeShared(ctx, socket, -1, s)
}

// ServeShared is like Serve, for a node that runs as another Unix user. The members of the Unix group gid can connect
// too, and so control the storage. This process must be a member. As in os.Chown, -1 stands for no group.
func ServeShared(ctx context.Context, socket string, gid int, s shard.Storage) error {
	return (&server{storage: s, database: s}).serve(ctx, socket, gid)
}

func (a *server) serve(ctx context.Context, socket string, gid int) (err error) {
	file, err := openLeaseFile(ctx, LeasePath(socket))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.close()) }()
	if err := os.Remove(socket); err != nil && !errors.Is(err, fs.ErrNotExist) { // left by a process that was killed
		return err
	}
	l, err := net.Listen("unix", socket)
	if err != nil {
		return err
	}
	if err := restrictAccess(socket, gid); err != nil {
		return errors.Join(err, l.Close())
	}
	a.file, a.requests, a.notified = file, map[*atomic.Uint64]shard.ID{}, map[uint32]bool{}
	watching, stopWatching := context.WithCancel(context.WithoutCancel(ctx))
	var watcher sync.WaitGroup
	watcher.Go(func() { a.watchLeaseFile(watching) })
	defer watcher.Wait()
	defer stopWatching()
	rpc := grpc.NewServer(
		grpc.UnaryInterceptor(a.inSession),
		grpc.WaitForHandlers(true),
		grpc.StaticStreamWindowSize(agentwire.WindowBytes),
		grpc.StaticConnWindowSize(agentwire.WindowBytes),
		dial.ServerKeepalive(0 /* maxAge */),
	)
	defer rpc.Stop()
	agentpb.RegisterAgentServer(rpc, a)
	failed := make(chan error, 1)
	go func() { failed <- rpc.Serve(platform.LimitListener(l, slog.Default())) }()
	select {
	case err := <-failed:
		return err
	case <-ctx.Done():
		a.handOver()
		return nil
	}
}

// Attach implements agentpb.AgentServer.
func (a *server) Attach(_ context.Context, req *agentpb.AttachRequest) (*agentpb.AttachResponse, error) {
	if err := a.startSession(req); err != nil {
		return nil, err
	}
	// Wait for the calls of the previous session, so that a late Drop cannot delete a copy of the new session.
	a.calls.Lock()
	defer a.calls.Unlock()
	resp := &agentpb.AttachResponse{Now: now(), Version: agentwire.Version}
	for _, feature := range req.Features {
		if hasFeature(a.database, feature) {
			resp.Features = append(resp.Features, feature)
		}
	}
	if d, ok := a.database.(shard.Describer); ok {
		resp.Description = agentwire.EncodeDescription(d.Describe())
	}
	return resp, nil
}

// hasFeature reports whether a storage has an optional part of the protocol.
func hasFeature(s any, feature string) (ok bool) {
	switch feature {
	case agentwire.FeatureRaft:
		_, ok = s.(shard.Raft)
	case agentwire.FeatureThrottle:
		_, ok = s.(shard.Throttler)
	case agentwire.FeatureSupervise:
		_, ok = s.(shard.Supervisor)
	case agentwire.FeatureBackup:
		_, ok = s.(shard.Archiver)
	case agentwire.FeatureReplace:
		_, ok = s.(shard.Replacer)
	case agentwire.FeatureSplit:
		_, ok = s.(shard.Splitter)
	case agentwire.FeatureConfigure:
		_, ok = s.(shard.Configurable)
	case agentwire.FeatureStamp:
		_, ok = s.(shard.Stamper)
	case agentwire.FeatureKeep:
		_, ok = s.(shard.Keeper)
	case agentwire.FeatureSalvage:
		_, ok = s.(shard.Salvager)
	case agentwire.FeatureCredentials:
		_, ok = s.(shard.Securable)
	case agentwire.FeatureDeclare:
		_, ok = s.(shard.Declarer)
	case agentwire.FeatureDrill:
		_, ok = s.(shard.Driller)
	case agentwire.FeatureRoutes:
		_, ok = s.(shard.RouteFollower)
	case agentwire.FeatureVitals:
		_, ok = s.(shard.Monitored)
	case agentwire.FeatureCheck:
		_, ok = s.(shard.Checker)
	case agentwire.FeatureDescribe:
		_, ok = s.(shard.Describer)
	case agentwire.FeatureInSync, agentwire.FeatureUpstream, agentwire.FeatureRecovery, agentwire.FeatureDataless:
		storage, _ := s.(shard.Storage)
		ok = shard.Supports(storage, shard.Capability(feature))
	}
	return ok
}

// Lend implements agentpb.AgentServer. The node calls it to grant, extend and revoke the rights of copies to serve (see
// agentwire.Rights). The response reports the load since the previous call.
func (a *server) Lend(ctx context.Context, req *agentpb.LendRequest) (*agentpb.LendResponse, error) {
	s, err := a.sessionOf(ctx)
	if err != nil {
		return nil, err
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if s != a.session || req.Number != s.lastLend+1 {
		return nil, errSessionEnded
	}
	if slices.ContainsFunc(req.Changes, func(r *agentpb.Right) bool { return r.Shard >= maxShards }) {
		return nil, errShardNumber
	}
	s.lastLend++
	assert.Debug(s == a.session && req.Number == s.lastLend, "the rights to serve are changed out of order")
	a.recordHandOvers(req.Changes)
	a.file.rights.Apply(req)
	a.publishFailoverAfter(req)
	select {
	case s.lent <- struct{}{}:
	default:
	}
	if req.HandedOver {
		s.end()
	}
	resp := &agentpb.LendResponse{Stopping: a.stopping}
	for n, id := range a.requests {
		resp.Loads = append(resp.Loads, &agentpb.Load{Shard: uint32(id), Requests: n.Swap(0)})
	}
	clear(a.requests)
	return resp, nil
}

// recordHandOvers records why rights end, before the database can see that they have ended. The caller holds a.mu.
func (a *server) recordHandOvers(changes []*agentpb.Right) {
	for _, r := range changes {
		delete(a.session.handingOver, r.Shard)
		if r.HandingOver {
			a.session.handingOver[r.Shard] = a.file.rights.Epoch(r.Shard)
		}
	}
}

// Watch implements agentpb.AgentServer.
func (a *server) Watch(_ *agentpb.WatchRequest, stream agentpb.Agent_WatchServer) error {
	s, err := a.sessionOf(stream.Context())
	if err != nil {
		return err
	}
	defer a.endSession(s)
	for {
		a.mu.Lock()
		shards := slices.Collect(maps.Keys(a.notified))
		clear(a.notified)
		a.mu.Unlock()
		if err := stream.Send(&agentpb.WatchResponse{Shards: shards}); err != nil {
			return err
		}
		select {
		case <-s.notify:
		case <-s.ctx.Done():
			return errSessionEnded
		case <-stream.Context().Done():
			return errSessionEnded
		}
	}
}

// endSession ends a session whose node has gone. The node cannot renew the session's rights to serve, so requests
// should no longer wait for that.
func (a *server) endSession(s *session) {
	s.end()
	a.mu.Lock()
	defer a.mu.Unlock()
	if s == a.session {
		a.publishFailoverAfter(nil)
	}
}

// publishFailoverAfter publishes how long the database should delay a request while its copy lacks the right to serve.
// A nil req means that it should not wait. The caller holds a.mu.
func (a *server) publishFailoverAfter(req *agentpb.LendRequest) {
	wait := req.GetFailoverAfter()
	a.failoverAfter.Store(wait)
	if !req.GetLeading() {
		wait = 0
	}
	a.file.wait.Store(wait)
}

// handOver asks the node to hand over all shards, and waits for the end of the session. The node decides how long the
// hand-overs may take, as long as it answers.
func (a *server) handOver() {
	a.mu.Lock()
	a.stopping = true
	s := a.session
	a.mu.Unlock()
	for isWaiting := s != nil; isWaiting; {
		isWaiting = s.awaitLend()
	}
}

// awaitLend waits for the next call of Lend. It returns false if the session ends first, or the node stays silent.
func (s *session) awaitLend() bool {
	ctx, cancel := context.WithTimeout(s.ctx, silentNodeTimeout)
	defer cancel()
	select {
	case <-s.lent:
		return true
	case <-ctx.Done():
		return false
	}
}

func (a *server) startSession(req *agentpb.AttachRequest) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch owner, old := a.file.node.Load(), a.session; {
	case !slices.Contains(req.Versions, agentwire.Version):
		return status.Errorf(codes.Unimplemented, "the agent supports protocol version %d, the node %v",
			agentwire.Version, req.Versions)
	case owner != 0 && owner != req.NodeId && !a.isLeftByLostCluster(req):
		return status.Errorf(codes.PermissionDenied,
			"the storage belongs to node %d, not %d: use another socket, or stop the database, move its data away, "+
				"and delete %s",
			owner, req.NodeId, a.file.path)
	case a.stopping:
		return status.Error(codes.Unavailable, "the database is stopping")
	case old == nil:
	case old.group != req.Group:
		return status.Errorf(codes.PermissionDenied,
			"the storage belongs to shard group %q, not %q: use one socket per group", old.group, req.Group)
	case req.Session <= old.id:
		return errSessionEnded
	default:
		old.end()
	}
	assert.Debug(a.session == nil || a.session.ctx.Err() != nil && req.Session > a.session.id,
		"a session starts before the previous one has ended, or is older than that one")
	a.file.rights.Clear()
	if err := cmp.Or(a.file.setNode(req.NodeId), a.file.setCluster(req.ClusterId)); err != nil {
		return status.Errorf(codes.Unavailable, "cannot record the node that owns the storage: %v", err)
	}
	a.session = &session{id: req.Session, group: req.Group, notify: make(chan struct{}, 1)}
	a.session.lent = make(chan struct{}, 1)
	a.session.handingOver = map[uint32]uint64{}
	a.session.ctx, a.session.end = context.WithCancel(context.Background())
	return nil
}

// isLeftByLostCluster reports whether a node of a restored cluster may become the storage's owner. A new node of the
// same cluster must not, because it has forgotten what the former owner has promised. The caller holds a.mu.
func (a *server) isLeftByLostCluster(req *agentpb.AttachRequest) bool {
	return req.Restored && req.ClusterId != a.file.cluster && (a.session == nil || a.session.ctx.Err() != nil)
}

// inSession refuses calls of other sessions, and cancels a call when its session ends.
func (a *server) inSession(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler,
) (any, error) {
	if info.FullMethod == agentpb.Agent_Attach_FullMethodName {
		return handle(ctx, req)
	}
	if err := a.checkKind(info.FullMethod); err != nil {
		return nil, err
	}
	a.calls.RLock()
	defer a.calls.RUnlock()
	s, err := a.sessionOf(ctx)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.ctx, cancel)()
	return handle(ctx, req)
}

func (a *server) sessionOf(ctx context.Context) (*session, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	s := a.session
	ids := metadata.ValueFromIncomingContext(ctx, agentwire.SessionHeader)
	if s == nil || s.ctx.Err() != nil || !slices.Contains(ids, strconv.FormatUint(s.id, 10)) {
		return nil, errSessionEnded
	}
	return s, nil
}

func restrictAccess(socket string, gid int) error {
	if gid == -1 {
		return os.Chmod(socket, 0o600)
	}
	if err := os.Chown(socket, -1, gid); err != nil {
		return err
	}
	return os.Chmod(socket, 0o660)
}
