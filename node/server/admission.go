package server

import (
	"context"
	"errors"
	"strings"
	"time"

	"google.golang.org/grpc"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/accesspb"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/auth"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/router"
)

// openMethod reports whether a node answers method before it has joined a cluster: identity, health, and the calls to
// form one.
func openMethod(method string) bool {
	switch method {
	case clusterpb.Cluster_Identity_FullMethodName, clusterpb.Cluster_Init_FullMethodName,
		clusterpb.Cluster_Consent_FullMethodName:
		return true
	}
	return strings.HasPrefix(method, "/grpc.health.v1.Health/") || strings.HasPrefix(method, "/grpc.reflection.")
}

// clientRequest reports whether a method is a client request, which gets a time-out as in etcd.
func clientRequest(method string) bool {
	return strings.HasPrefix(method, "/etcdserverpb.") || usesLockQueue(method)
}

// unbounded reports whether a request takes time in proportion to the data. As with etcd, only the client limits it.
func unbounded(method string) bool {
	return method == pb.Maintenance_Defragment_FullMethodName || method == pb.Maintenance_HashKV_FullMethodName
}

// manyRanges reports whether a request may visit all ranges of a keyspace, one after the other. The router limits the
// time of each.
func manyRanges(method string) bool {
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
	if openMethod(method) {
		return nil
	}
	if s.services.node() == nil {
		if err := s.awaitMember(ctx, method); err != nil {
			return err
		}
	}
	if !fencedMethod(method) || wantsStale(ctx, method) {
		return nil
	}
	err := s.services.node().Members.MayServe()
	if err == nil {
		return nil
	}
	if _, _, isCairnClient := routeHint(ctx); isCairnClient || ctx.Err() != nil {
		return err
	}
	members := s.services.node().Members
	await := func(patience time.Duration) error {
		ctx, cancel := context.WithTimeout(ctx, patience)
		defer cancel()
		return members.AwaitService(ctx)
	}
	if err = await(fenceWait); err != nil && members.IsFounding() { // founding counts as joining
		err = await(joinWait - fenceWait)
	}
	return err
}

// awaitMember returns nil once the node is in a cluster. Requests of clients and operators wait up to joinWait for a
// node that is joining. Other nodes, which retry, and Cairn's own client, which tries the next node, get the error at
// once.
func (s *Server) awaitMember(ctx context.Context, method string) error {
	_, _, isCairnClient := routeHint(ctx)
	patience := joinWait
	if isCairnClient || !fencedMethod(method) && !operatorMethod(method) {
		patience = 0
	}
	why := s.services.Bootstrap.NotMember()
	if why == membership.ErrNotInitialised || patience == 0 {
		return why
	}
	timer := time.NewTimer(patience)
	defer timer.Stop()
	select {
	case <-s.services.provided:
		return nil
	case <-timer.C:
	case <-ctx.Done():
	}
	return s.services.Bootstrap.NotMember()
}

// operatorMethod reports whether a method that works on a fenced node is called by operators, not by other nodes.
func operatorMethod(method string) bool {
	return method == clusterpb.Cluster_Status_FullMethodName || method == clusterpb.Cluster_ListNodes_FullMethodName ||
		method == clusterpb.Cluster_ListShards_FullMethodName || method == clusterpb.Cluster_ListEvents_FullMethodName
}

// fencedMethod reports whether a node must reject method while it may not serve: everything that reads or changes data
// for clients. The node still reports its status, lets others join and announce themselves, and receives frames.
func fencedMethod(method string) bool {
	switch method {
	case clusterpb.Cluster_Join_FullMethodName, clusterpb.Cluster_Announce_FullMethodName,
		clusterpb.Cluster_Status_FullMethodName, clusterpb.Cluster_NodeStatus_FullMethodName,
		clusterpb.Cluster_ListNodes_FullMethodName, clusterpb.Cluster_ListShards_FullMethodName,
		clusterpb.Cluster_ListEvents_FullMethodName,
		clusterpb.Cluster_WatchConfig_FullMethodName, clusterpb.Cluster_Bundle_FullMethodName:
		return false
	}
	if openMethod(method) {
		return false
	}
	return clientRequest(method) || strings.HasPrefix(method, "/"+clusterpb.Cluster_ServiceDesc.ServiceName+"/") ||
		strings.HasPrefix(method, "/"+accesspb.Users_ServiceDesc.ServiceName+"/")
}

// unary counts every unary call, and answers it.
func (s *Server) unary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	c := s.counts.start(info.FullMethod)
	answer := (*Server).answer
	if s.isTraced(ctx, info.FullMethod) {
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
		ctx, end = s.untilEnding(ctx)
		defer end()
	} else {
		if !s.calls.begin() {
			return nil, notAdmitted(ctx, info.FullMethod, base.ErrStopped)
		}
		defer s.calls.end()
	}
	pass, err := s.authorize(ctx, info.FullMethod, req)
	if err != nil {
		return nil, notAdmitted(ctx, info.FullMethod, err)
	}
	start := time.Now()
	if pass.Method.Etcd {
		s.lastRequest.Store(start.UnixNano())
	}
	room := s.newReservation(ctx, info.FullMethod)
	defer room.cancel()
	resp, err := s.handle(withPass(ctx, pass), pass, &room, handler)
	err = handlerFailed(ctx, info.FullMethod, err)
	s.keyspaceCounts.record(pass, time.Since(start), err)
	pass.End(err)
	if err != nil {
		return nil, err
	}
	return room.attach(resp), nil
}

// handle runs the handler of an admitted call, and checks that the caller may see the response.
func (s *Server) handle(
	ctx context.Context, pass *auth.Pass, room *reservation, handler grpc.UnaryHandler,
) (any, error) {
	method, req := pass.Method.Name, pass.Request
	if clientRequest(method) {
		if err := s.checkLeader(ctx, req); err != nil {
			return nil, err
		}
	}
	if wantsStale(ctx, method) {
		ctx = router.AllowStale(ctx)
	}
	if waitsForClients(method) {
		var release func()
		ctx, release = s.cancelWithoutLeader(pass.Last(ctx), req)
		defer release()
	}
	resp, err := room.respond(ctx, req, func() (any, error) { return s.runWithTimeout(ctx, method, req, handler) })
	s.services.setRouteTrailer(ctx, req)
	if err == nil {
		err = pass.Release(ctx, resp)
	}
	return resp, err
}

// runWithTimeout runs a handler, and limits its time. A client request takes at most Config.RequestTimeout plus
// requestRoundTrips, whatever its deadline: a client that would wait longer is better served by another node. A request
// that may visit many ranges may run until the client's deadline, if there is one.
func (s *Server) runWithTimeout(ctx context.Context, method string, req any, handler grpc.UnaryHandler) (any, error) {
	_, hasDeadline := ctx.Deadline()
	if clientRequest(method) && !waitsForClients(method) && !unbounded(method) && !(hasDeadline && manyRanges(method)) {
		var cancel context.CancelFunc
		timeout := s.services.RequestTimeout + s.services.roundTrips(requestRoundTrips)
		ctx, cancel = context.WithTimeoutCause(ctx, timeout, errServerTimeout)
		defer cancel()
	}
	resp, err := handler(ctx, req)
	if err != nil {
		return nil, timedOut(ctx, err)
	}
	return resp, nil
}

// timedOut returns errServerTimeout if that caused err. Ambiguous errors stay ambiguous.
func timedOut(ctx context.Context, err error) error {
	var ambiguous *base.Ambiguous
	if errors.Is(err, context.DeadlineExceeded) && !errors.As(err, &ambiguous) &&
		context.Cause(ctx) == errServerTimeout {
		return errServerTimeout
	}
	return err
}

// stream is like unary, for streams, which have no time-out. A range stream is drained like a unary call; other streams
// last until one side ends them.
func (s *Server) stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	c := s.counts.start(info.FullMethod)
	err := s.answerStream(srv, ss, info, handler)
	c.end(err)
	return err
}

func (s *Server) answerStream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) (err error) {
	pass, err := s.authorize(ss.Context(), info.FullMethod, nil)
	if err != nil {
		return notAdmitted(ss.Context(), info.FullMethod, err)
	}
	defer func() { pass.End(err) }()
	if pass.Method.Needs == auth.Node {
		return s.handleStream(srv, ss, info, handler) // nothing to check in its messages
	}
	room := s.newReservation(ss.Context(), info.FullMethod)
	ctx := pass.Last(withPass(context.WithValue(ss.Context(), reservationKey{}, &room), pass))
	err = s.handleStream(srv, &checkedStream{ServerStream: ss, ctx: ctx, pass: pass, room: &room}, info, handler)
	if err != nil && context.Cause(ctx) == auth.ErrReduced {
		return auth.ErrReduced
	}
	return err
}

func (s *Server) handleStream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	ctx := ss.Context()
	if info.FullMethod == pb.Watch_Watch_FullMethodName {
		return ToStatus(handler(srv, ss)) // Watch itself returns when the server stops
	}
	if clientRequest(info.FullMethod) {
		if err := s.checkLeader(ctx, nil); err != nil {
			return notAdmitted(ctx, info.FullMethod, err)
		}
	}
	if info.FullMethod != pb.KV_RangeStream_FullMethodName {
		guarded := context.Background() // a handler returns when its client has gone
		if clientRequest(info.FullMethod) && requiresLeader(ctx) {
			var release func()
			guarded, release = s.cancelWithoutLeader(ctx, nil)
			defer release()
		}
		return ToStatus(s.runStream(guarded, func() error { return handler(srv, ss) }))
	}
	if !s.calls.begin() {
		return notAdmitted(ctx, info.FullMethod, base.ErrStopped)
	}
	defer s.calls.end()
	return handlerFailed(ctx, info.FullMethod, handler(srv, ss))
}
