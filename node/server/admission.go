package server

import (
	"context"
	"net"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	"github.com/cairndb/cairn/api/batchpb"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/node/etcdapi"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/service"
)

// worksBeforeJoin reports whether a node answers method before it has joined a cluster: identity, health, and the calls
// that create a cluster.
func worksBeforeJoin(method string) bool {
	switch method {
	case clusterpb.Cluster_Identity_FullMethodName, clusterpb.Cluster_Init_FullMethodName,
		clusterpb.Cluster_Consent_FullMethodName:
		return true
	}
	return strings.HasPrefix(method, "/grpc.health.v1.Health/") || strings.HasPrefix(method, "/grpc.reflection.")
}

// isClientRequest reports whether a method is a client request, which gets a time-out as in etcd.
func isClientRequest(method string) bool {
	return strings.HasPrefix(method, "/etcdserverpb.") || usesLockQueue(method)
}

// hasNoServerTimeout reports whether a request takes time in proportion to the data. As with etcd, only the client
// limits it.
func hasNoServerTimeout(method string) bool {
	return method == pb.Maintenance_Defragment_FullMethodName || method == pb.Maintenance_HashKV_FullMethodName
}

// visitsManyRanges reports whether a request may visit all ranges of a keyspace, one after the other. The router has a
// separate timeout for each range.
func visitsManyRanges(method string) bool {
	switch method {
	case pb.KV_Range_FullMethodName, pb.KV_Compact_FullMethodName,
		pb.Lease_LeaseLeases_FullMethodName, pb.Lease_LeaseTimeToLive_FullMethodName:
		return true
	}
	return false
}

// usesLockQueue reports whether a method belongs to locks or elections.
func usesLockQueue(method string) bool {
	return strings.HasPrefix(method, "/"+lockpb.Lock_ServiceDesc.ServiceName+"/") ||
		strings.HasPrefix(method, "/"+electionpb.Election_ServiceDesc.ServiceName+"/")
}

// waitsForClients reports whether a method may wait for other clients without a limit. A stopping server does not drain
// such calls, but ends them with the streams.
func waitsForClients(method string) bool {
	return method == lockpb.Lock_Lock_FullMethodName || method == electionpb.Election_Campaign_FullMethodName
}

// awaitService returns nil if the node can answer a call. Most methods need the node to be a member of a cluster, and
// client requests also need it not to be fenced. A request to a node that has just started waits briefly, because
// clients reconnect before the cluster has recorded the start. Requests of Cairn's own client fail at once, because
// that client tries another node.
func (s *Server) awaitService(ctx context.Context, method string) error {
	if worksBeforeJoin(method) {
		return nil
	}
	if s.node.Parts() == nil {
		if p, ok := peer.FromContext(ctx); ok && method == nodepb.Transport_Frames_FullMethodName {
			host, _, _ := net.SplitHostPort(p.Addr.String()) // empty if it is no TCP connection
			s.cfg.OnMemberCall(host)
		}
		if err := s.awaitMember(ctx, method); err != nil {
			return err
		}
	}
	if !rejectedWhenFenced(method) || wantsStale(ctx, method) {
		return nil
	}
	err := s.node.Parts().Members.CheckServing()
	if err == nil {
		return nil
	}
	if _, _, isCairnClient := etcdapi.RouteHint(ctx); isCairnClient || ctx.Err() != nil {
		return err
	}
	members := s.node.Parts().Members
	await := func(maxWait time.Duration) error {
		ctx, cancel := context.WithTimeout(ctx, maxWait)
		defer cancel()
		return members.AwaitService(ctx)
	}
	if err = await(fenceWait); err != nil && members.IsFounding() { // wait as long as for a joining node
		err = await(joinWait - fenceWait)
	}
	return err
}

// awaitMember returns nil once the node is in a cluster. Requests of clients and operators wait up to joinWait for a
// node that is joining. Other nodes and Cairn's own client get the error at once, because they retry by themselves.
func (s *Server) awaitMember(ctx context.Context, method string) error {
	_, _, isCairnClient := etcdapi.RouteHint(ctx)
	maxWait := joinWait
	if isCairnClient || !rejectedWhenFenced(method) && !isOperatorMethod(method) {
		maxWait = 0
	}
	why := s.node.Bootstrap.NotMember()
	if why == membership.ErrNotInitialised || maxWait == 0 {
		return why
	}
	timer := time.NewTimer(maxWait)
	defer timer.Stop()
	select {
	case <-s.node.Provided():
		return nil
	case <-timer.C:
	case <-ctx.Done():
	}
	return s.node.Bootstrap.NotMember()
}

// isOperatorMethod reports whether a method is one with which operators inspect the cluster. These methods also work on
// a fenced node.
func isOperatorMethod(method string) bool {
	return method == clusterpb.Cluster_Status_FullMethodName || method == clusterpb.Cluster_ListNodes_FullMethodName ||
		method == clusterpb.Cluster_ListShards_FullMethodName || method == clusterpb.Cluster_ListEvents_FullMethodName
}

// rejectedWhenFenced reports whether a fenced node rejects a method, as it does everything that reads or changes data
// for clients. A fenced node still reports its status, lets others join and announce themselves, and receives frames.
func rejectedWhenFenced(method string) bool {
	switch method {
	case clusterpb.Cluster_Join_FullMethodName, clusterpb.Cluster_Announce_FullMethodName,
		clusterpb.Cluster_Status_FullMethodName, clusterpb.Cluster_NodeStatus_FullMethodName,
		clusterpb.Cluster_ListNodes_FullMethodName, clusterpb.Cluster_ListShards_FullMethodName,
		clusterpb.Cluster_ListEvents_FullMethodName, clusterpb.Cluster_Own_FullMethodName,
		clusterpb.Cluster_WatchConfig_FullMethodName, clusterpb.Cluster_Bundle_FullMethodName:
		return false
	}
	if worksBeforeJoin(method) {
		return false
	}
	return isClientRequest(method) || strings.HasPrefix(method, "/"+clusterpb.Cluster_ServiceDesc.ServiceName+"/") ||
		strings.HasPrefix(method, "/"+clusterpb.Users_ServiceDesc.ServiceName+"/")
}

// interceptUnary counts every unary call, and answers it.
func (s *Server) interceptUnary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	c := s.counts.start(info.FullMethod)
	answer := (*Server).answer
	if s.sample(ctx, info.FullMethod) {
		answer = (*Server).answerTraced
	}
	resp, err := answer(s, ctx, req, info, handler)
	c.end(err)
	return resp, err
}

// answer admits a unary call, and translates its error.
func (s *Server) answer(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	if waitsForClients(info.FullMethod) {
		var end func()
		ctx, end = s.cancelOnStop(ctx)
		defer end()
	} else {
		if !s.calls.begin() {
			return nil, admissionStatus(ctx, info.FullMethod, base.ErrStopped)
		}
		defer s.calls.end()
		call, err := admitCall(ctx, info.FullMethod)
		if err != nil {
			return nil, err
		}
		defer call.end()
	}
	pass, err := s.authorize(ctx, info.FullMethod, req)
	if err != nil {
		return nil, admissionStatus(ctx, info.FullMethod, err)
	}
	start := time.Now()
	if pass.Method.Etcd {
		s.lastRequest.Store(start.UnixNano())
	}
	room := s.newReservation(ctx, info.FullMethod)
	defer room.Cancel()
	resp, err := s.handle(service.WithPass(ctx, pass), pass, &room, handler)
	err = handlerStatus(ctx, info.FullMethod, err)
	s.keyspaceCounts.record(pass, time.Since(start), err)
	pass.End(err)
	if err != nil {
		return nil, err
	}
	return room.attach(resp), nil
}

// handle runs the handler of an admitted call, and checks that the caller may see the response.
func (s *Server) handle(
	ctx context.Context, pass *authz.Pass, room *reservation, handler grpc.UnaryHandler,
) (any, error) {
	method, req := pass.Method.Name, pass.Request
	if isClientRequest(method) {
		if err := s.etcd.CheckLeader(ctx, req); err != nil {
			return nil, err
		}
	}
	if wantsStale(ctx, method) {
		ctx = router.AllowStale(ctx)
	}
	if waitsForClients(method) {
		var release func()
		ctx, release = s.etcd.CancelWithoutLeader(pass.MarkLongLived(ctx), req)
		defer release()
	}
	if err := room.reserveForWrite(ctx, s.node, req); err != nil {
		return nil, err
	}
	resp, err := room.respond(ctx, req, func(ctx context.Context) (any, error) {
		return s.runWithTimeout(ctx, method, req, handler)
	})
	s.etcd.SetRouteTrailer(ctx, req)
	if err == nil {
		err = pass.CheckResponse(ctx, resp)
	}
	return resp, err
}

// runWithTimeout runs a handler, and limits its time. A client request takes at most Config.RequestTimeout plus
// requestRoundTrips, whatever its deadline: a client that would wait longer is better served by another node. A request
// that may visit many ranges may run until the client's deadline, if there is one.
func (s *Server) runWithTimeout(ctx context.Context, method string, req any, handler grpc.UnaryHandler) (any, error) {
	_, hasDeadline := ctx.Deadline()
	if isClientRequest(method) && !waitsForClients(method) && !hasNoServerTimeout(method) &&
		!(hasDeadline && visitsManyRanges(method)) {
		var cancel context.CancelFunc
		timeout := s.node.RequestTimeout + s.node.RoundTrips(requestRoundTrips)
		ctx, cancel = context.WithTimeoutCause(ctx, timeout, service.ErrServerTimeout)
		defer cancel()
	}
	resp, err := handler(ctx, req)
	if err != nil {
		return nil, service.MapServerTimeout(ctx, err)
	}
	return resp, nil
}

// interceptStream is like interceptUnary, for streams, which have no time-out. A range stream is drained like a unary
// call; other streams last until one side ends them.
func (s *Server) interceptStream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	c := s.counts.start(info.FullMethod)
	if reader := s.readers[info.FullMethod]; reader != nil {
		ss = readStream{ss, reader}
	}
	err := s.answerStream(srv, ss, info, handler)
	c.end(err)
	return err
}

func (s *Server) answerStream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) (err error) {
	pass, err := s.authorize(ss.Context(), info.FullMethod, nil)
	if err != nil {
		return admissionStatus(ss.Context(), info.FullMethod, err)
	}
	if info.FullMethod == batchpb.Batch_Calls_FullMethodName {
		// Each request gets its own pass. The stream keeps none, so that it does not count against the caller's limits,
		// and a change of permissions does not break it while writes are pending.
		pass.End(nil)
		return handler(srv, ss)
	}
	defer func() { pass.End(err) }()
	if pass.Method.Needs == authz.Node {
		return s.handleStream(srv, ss, info, handler) // nothing to check in its messages
	}
	room := s.newReservation(ss.Context(), info.FullMethod)
	ctx := pass.MarkLongLived(service.WithPass(etcdapi.WithRoom(ss.Context(), &room), pass))
	err = s.handleStream(srv, &checkedStream{ServerStream: ss, ctx: ctx, pass: pass, room: &room}, info, handler)
	if err != nil && context.Cause(ctx) == authz.ErrPermissionLost {
		return authz.ErrPermissionLost
	}
	return err
}

func (s *Server) handleStream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	ctx := ss.Context()
	if info.FullMethod == pb.Watch_Watch_FullMethodName {
		return service.ToStatus(handler(srv, ss)) // Watch itself returns when the server stops
	}
	if isClientRequest(info.FullMethod) {
		if err := s.etcd.CheckLeader(ctx, nil); err != nil {
			return admissionStatus(ctx, info.FullMethod, err)
		}
	}
	if info.FullMethod != pb.KV_RangeStream_FullMethodName {
		guarded := context.Background() // need not end with ctx, which the handler observes itself
		if isClientRequest(info.FullMethod) && etcdapi.RequiresLeader(ctx) {
			var release func()
			guarded, release = s.etcd.CancelWithoutLeader(ctx, nil)
			defer release()
		}
		return service.ToStatus(s.runStream(guarded, func() error { return handler(srv, ss) }))
	}
	if !s.calls.begin() {
		return admissionStatus(ctx, info.FullMethod, base.ErrStopped)
	}
	defer s.calls.end()
	return handlerStatus(ctx, info.FullMethod, handler(srv, ss))
}
