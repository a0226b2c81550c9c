package server

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/node/auth"
	"github.com/cairndb/cairn/node/front"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/tracing"
)

// This file answers the most common calls without a goroutine (RFC 15). It completes only those that succeed at the first attempt, and has no rules
// of its own: everything else continues in the code of admission.go and kv.go.

// errMustWait reports that a call cannot be admitted without waiting. Nothing was counted or recorded.
var errMustWait = errors.New("the call must wait")

// directMethod is a method that has a front.DirectHandler.
type directMethod struct {
	s          *Server
	info       grpc.UnaryServerInfo
	newRequest func() proto.Message
	handler    grpc.UnaryHandler // the ordinary one
	cancelled  context.Context   // makes a function return instead of waiting
}

// registerDirect makes a method of the KV service direct.
func registerDirect[Req, Resp proto.Message](s *Server, name string, newRequest func() Req, handler func(context.Context, Req) (Resp, error)) {
	cancelled, cancel := context.WithCancel(context.Background())
	cancel()
	m := &directMethod{
		s: s, info: grpc.UnaryServerInfo{FullMethod: name}, cancelled: cancelled, newRequest: func() proto.Message { return newRequest() },
		handler: func(ctx context.Context, req any) (any, error) { return handler(ctx, req.(Req)) },
	}
	s.front.RegisterDirect(name, m.start)
}

// directCall implements front.Pending. Until the call gets a goroutine in Wait, it also serves as the call's context, and carries the auth.Pass.
type directCall struct {
	context.Context
	m       *directMethod
	req     proto.Message
	call    auth.Call
	pass    *auth.Pass // nil if the call is not admitted yet
	counted activeCall
	attempt router.Attempt // nil if nothing was attempted
}

// start implements front.DirectHandler.
func (m *directMethod) start(call front.Call) (front.Pending, error) {
	d := &directCall{Context: call.Context(), m: m, req: m.newRequest()}
	if err := call.Decode(d.req); err != nil {
		return nil, err
	}
	switch err := d.admit(); err {
	case errMustWait:
	case nil:
		d.counted = m.s.counts.start(m.info.FullMethod)
		timeout := m.s.services.RequestTimeout
		if deadline, ok := call.Deadline(); ok {
			timeout = max(0, min(timeout, deadline.Sub(d.counted.start)))
		}
		d.attempt = d.try(timeout, call.Wake)
	default:
		err = notAdmitted(d, m.info.FullMethod, err)
		m.s.counts.start(m.info.FullMethod).end(err)
		return nil, err
	}
	if d.attempt == nil {
		call.Wake()
	}
	return d, nil
}

// admit authorizes a simple call that is not traced, and returns errMustWait for others.
func (d *directCall) admit() (err error) {
	s, method := d.m.s, d.m.info.FullMethod
	traced := firstHeader(d.Context, tracing.ParentHeader) != "" || s.traceDue(method)
	if traced || !isSimple(d.req) || !s.calls.begin() {
		return errMustWait
	}
	if d.pass, err = s.authorize(d.Context, &d.call, method, d.req, d.m); err != nil {
		s.calls.end()
	}
	return err
}

// KeyspaceOf implements auth.Keyspaces for the keyspaces of clients that are known without waiting. It never returns `sys`, which findKeyspace refuses,
// so a direct read does not need hideSecrets.
func (m *directMethod) KeyspaceOf(ctx context.Context, _ *auth.Method) (base.KeyspaceID, string, error) {
	name := m.s.services.keyspaceName(ctx)
	ks, err := m.s.services.findKeyspace(m.cancelled, name)
	if err != nil {
		return 0, "", errMustWait
	}
	return ks, name, nil
}

// LeaseKeys implements auth.Keyspaces. A simple request names no lease.
func (m *directMethod) LeaseKeys(context.Context, base.KeyspaceID, int64) ([][]byte, bool, error) {
	return nil, false, errMustWait
}

// isSimple reports whether a request names only single keys, and no lease. It is then quick to evaluate, and has no lease to attach.
// The keys of a transaction may still lie in several ranges: its attempt then does not start, or fails, and Wait completes the call.
func isSimple(req any) bool {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return len(r.RangeEnd) == 0
	case *pb.PutRequest:
		return r.Lease == 0 && !r.IgnoreLease
	case *pb.TxnRequest:
		return !slices.ContainsFunc(r.Compare, func(c *pb.Compare) bool { return len(c.RangeEnd) > 0 }) && areSimple(r.Success) && areSimple(r.Failure)
	}
	return false
}

func areSimple(ops []*pb.RequestOp) bool {
	return !slices.ContainsFunc(ops, func(op *pb.RequestOp) bool {
		switch r := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			return !isSimple(r.RequestRange)
		case *pb.RequestOp_RequestPut:
			return !isSimple(r.RequestPut)
		case *pb.RequestOp_RequestDeleteRange:
			return len(r.RequestDeleteRange.RangeEnd) > 0
		}
		return true
	})
}

// try starts the request of an admitted call. It returns nil if a check fails, or if the router cannot start it at once. Wait then runs the ordinary handler.
func (d *directCall) try(timeout time.Duration, wake func()) router.Attempt {
	services, ks := d.m.s.services, d.pass.Keyspace
	if d.m.s.checkLeader(d, d.req) != nil {
		return nil
	}
	switch req := d.req.(type) {
	case *pb.RangeRequest:
		if eval.CheckRange(req) == nil {
			return services.node().Router.StartRead(ks, req, timeout, wake)
		}
	case *pb.PutRequest:
		if cmd, err := services.putCommand(d.m.cancelled, req); err == nil {
			return services.node().Router.StartWrite(ks, req.Key, cmd, timeout, wake)
		}
	case *pb.TxnRequest:
		if cmd, err := services.txnCommand(d.m.cancelled, req); cmd != nil {
			return services.node().Router.StartWrite(ks, eval.FirstKey(req), cmd, timeout, wake)
		} else if err == nil {
			return services.node().Router.StartRead(ks, req, timeout, wake)
		}
	}
	return nil
}

// Value implements context.Context.
func (d *directCall) Value(key any) any {
	if key == (passKey{}) {
		return d.pass
	}
	return d.Context.Value(key)
}

// Poll implements front.Pending.
func (d *directCall) Poll() (any, bool) {
	if d.attempt == nil {
		return nil, false
	}
	resp, ok := d.attempt.Poll()
	if !ok || d.m.s.release(d, d.pass, d.withHeader(resp), nil) != nil {
		return nil, false
	}
	d.end(nil)
	return resp, true
}

// Wait implements front.Pending.
func (d *directCall) Wait(ctx context.Context) (resp any, err error) {
	s := d.m.s
	switch {
	case d.pass == nil:
		return s.unary(ctx, d.req, &d.m.info, d.m.handler)
	case d.attempt == nil:
		resp, err = s.handle(withPass(ctx, d.pass), d.pass, d.m.handler)
	default:
		resp, err = s.limit(withPass(ctx, d.pass), d.pass, d.counted.start, func(ctx context.Context, _ any) (any, error) {
			resp, err := d.attempt.Wait(ctx)
			if err != nil {
				return nil, err
			}
			return d.withHeader(resp), nil
		})
	}
	err = failed(ctx, d.m.info.FullMethod, err)
	d.end(err)
	return resp, err
}

func (d *directCall) withHeader(resp proto.Message) proto.Message {
	services, ks := d.m.s.services, d.pass.Keyspace
	switch r := resp.(type) {
	case *pb.RangeResponse:
		r.Header = services.fillHeader(ks, r.Header)
	case *pb.PutResponse:
		r.Header = services.fillHeader(ks, r.Header)
	case *pb.TxnResponse:
		r.Header = services.fillHeader(ks, r.Header)
	}
	return resp
}

func (d *directCall) end(err error) {
	d.m.s.keyspaceCounts.record(d.pass, time.Since(d.counted.start), err)
	d.pass.End(err)
	d.m.s.calls.end()
	d.counted.end(err)
}
