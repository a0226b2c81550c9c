package client

import (
	"context"
	"encoding/hex"
	"errors"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/shard"
)

// A gRPC status stands for a NotLeader if it has a google.rpc.ErrorInfo with this domain and reason.
const (
	notLeaderDomain = "cairn"
	notLeaderReason = "NOT_LEADER"
)

// DialOption makes a gRPC connection send each call to the leader of its shard. The connection's target must have the
// scheme "cairn". The rest of the target only names the connection in gRPC's logs and metrics:
//
//	conn, err := grpc.NewClient("cairn:///orders", router.DialOption(), grpc.WithTransportCredentials(creds))
//
// A unary call is retried as by [Router.Do]. Its key is the request's field "key", of type string or bytes. It is
// idempotent if its method has the Protobuf option idempotency_level. [Router.WithRequest] overrides the key. A copy
// that does not lead must return [*NotLeader]. If a call was sent and ends with the code Unavailable, DeadlineExceeded
// or Canceled, its error is [*Ambiguous].
//
// Unless [Router.Probe] is set, the router probes a copy with grpc.health.v1.Health/Check. The server need not
// implement that method, because any answer will do, even an error.
//
// A stream needs [Router.WithRequest]. It goes to the leader in the map, and is not retried. A call or stream that uses
// the context of an attempt of [Router.Do] goes to the target of that attempt, once. Behind an HTTP/2 proxy, open a
// stream that writes with grpc.MaxRetryRPCBufferSize(0), or gRPC itself may send its messages again.
//
// The connection dials each copy on first use. TLS verifies the host name in the copy's endpoint.
func (r *Router) DialOption() grpc.DialOption { return grpc.WithChainUnaryInterceptor(r.invoke) }

// requestKey is the context key of a routedRequest.
type requestKey struct{}

type routedRequest struct {
	Request
	router *Router
}

// WithRequest returns a context whose gRPC calls go to the shard of req. See [Router.DialOption].
func (r *Router) WithRequest(ctx context.Context, req Request) context.Context {
	ctx = context.WithValue(ctx, targetKey{}, nil) // hide the target of an enclosing attempt
	return context.WithValue(ctx, requestKey{}, routedRequest{req, r})
}

// GRPCStatus returns the status that a gRPC server sends for the error. It has the code Unavailable, and a
// google.rpc.ErrorInfo with the domain "cairn", the reason "NOT_LEADER", and the metadata "epoch" and "endpoint".
// With a Span, it also has "shard", and "start" and "end" in hexadecimal. NoCopy is sent as "noCopy": "true". Servers
// in other languages send the same.
func (e *NotLeader) GRPCStatus() *status.Status {
	metadata := map[string]string{"epoch": strconv.FormatUint(uint64(e.Epoch), 10), "endpoint": e.Endpoint}
	if e.Span != nil {
		metadata["shard"] = strconv.FormatUint(uint64(e.Shard), 10)
		metadata["start"] = hex.EncodeToString([]byte(e.Span.Start))
		metadata["end"] = hex.EncodeToString([]byte(e.Span.End))
	}
	if e.NoCopy {
		metadata["noCopy"] = "true"
	}
	plain := status.New(codes.Unavailable, e.Error())
	detailed, err := plain.WithDetails(&errdetails.ErrorInfo{
		Domain:   notLeaderDomain,
		Reason:   notLeaderReason,
		Metadata: metadata,
	})
	if err != nil { // the endpoint is not valid UTF-8
		return plain
	}
	return detailed
}

// parseNotLeader is the inverse of GRPCStatus. It ignores a leader or a span that is incomplete or invalid.
func parseNotLeader(metadata map[string]string) *NotLeader {
	e := &NotLeader{NoCopy: metadata["noCopy"] == "true"}
	if epoch, err := strconv.ParseUint(metadata["epoch"], 10, 64); err == nil {
		e.Epoch, e.Endpoint = shard.Epoch(epoch), metadata["endpoint"]
	}
	bound := func(name string) (string, bool) {
		text, present := metadata[name]
		key, err := hex.DecodeString(text)
		return string(key), present && err == nil
	}
	start, hasStart := bound("start")
	end, hasEnd := bound("end")
	if id, err := strconv.ParseUint(metadata["shard"], 10, 32); err == nil && hasStart && hasEnd {
		e.Shard, e.Span = shard.ID(id), &shard.Span{Start: start, End: end}
	}
	return e
}

// invoke is a grpc.UnaryClientInterceptor.
func (r *Router) invoke(
	ctx context.Context,
	method string,
	message, reply any,
	conn *grpc.ClientConn,
	invoker grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	if !strings.HasPrefix(conn.Target(), grpcName+":") {
		return status.Errorf(codes.InvalidArgument, "cannot route calls to %q: dial cairn:///GROUP", conn.Target())
	}
	send := func(ctx context.Context, _ Target) error {
		var to peer.Peer // gRPC fills it in if the call has got a stream on a connection
		err := invoker(ctx, method, message, reply, conn, append(slices.Clip(opts), grpc.Peer(&to), dial.NoReplay)...)
		return attemptError(ctx, err, to.Addr != nil)
	}
	if to, ok := ctx.Value(targetKey{}).(routedTarget); ok && to.router == r {
		return send(ctx, to.Target)
	}
	req, ok := r.requestOf(ctx, message)
	if !ok {
		return errNoKey
	}
	req.Idempotent = req.Idempotent || isIdempotent(method)
	probe := func(ctx context.Context, _ Target) error { return checkHealth(ctx, conn, invoker) }
	err := r.do(ctx, req, send, probe)
	if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled) {
		return contextError{err}
	}
	return err
}

// checkHealth is the default probe. It fails only if it cannot be sent, because a server or a proxy may reject it with
// any code. If its connection has broken instead, the request that follows needs a new one, for which a silent copy
// does not complete the handshake.
func checkHealth(ctx context.Context, conn *grpc.ClientConn, invoker grpc.UnaryInvoker) error {
	var to peer.Peer
	err := invoker(ctx, healthpb.Health_Check_FullMethodName,
		&healthpb.HealthCheckRequest{}, &healthpb.HealthCheckResponse{}, conn, grpc.Peer(&to))
	if to.Addr != nil {
		return nil
	}
	return attemptError(ctx, err, false /* sent */)
}

var errNoKey = status.Error(codes.Internal, "the call has no key: pass a context from client.Router.WithRequest")

// contextError gives an error that wraps the error of a context the matching gRPC code.
type contextError struct{ error }

func (e contextError) Unwrap() error { return e.error }

// GRPCStatus is called by status.Code.
func (e contextError) GRPCStatus() *status.Status { return status.FromContextError(e.error) }

// requestOf returns how a call is routed, or false if it has no key.
func (r *Router) requestOf(ctx context.Context, message any) (Request, bool) {
	if routed, ok := ctx.Value(requestKey{}).(routedRequest); ok && routed.router == r {
		return routed.Request, true
	}
	switch m := message.(type) {
	case interface{ GetKey() string }:
		return Request{Key: m.GetKey()}, true
	case interface{ GetKey() []byte }:
		return Request{Key: string(m.GetKey())}, true
	}
	return Request{}, false
}

// isIdempotent reports whether a method, given as "/package.Service/Method", has the option idempotency_level.
func isIdempotent(method string) bool {
	name := strings.ReplaceAll(strings.TrimPrefix(method, "/"), "/", ".")
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	if err != nil {
		return false
	}
	options, _ := d.Options().(*descriptorpb.MethodOptions)
	return options.GetIdempotencyLevel() != descriptorpb.MethodOptions_IDEMPOTENCY_UNKNOWN
}

// attemptError translates the error of one gRPC call for Router.Do.
func attemptError(ctx context.Context, err error, sent bool) error {
	st := status.Convert(err)
	for _, detail := range st.Details() {
		info, _ := detail.(*errdetails.ErrorInfo)
		if info.GetDomain() == notLeaderDomain && info.GetReason() == notLeaderReason {
			return parseNotLeader(info.Metadata)
		}
	}
	switch code := st.Code(); {
	case code != codes.Unavailable && code != codes.DeadlineExceeded && code != codes.Canceled:
		return err
	case sent && !errors.Is(err, errDraining):
		return &Ambiguous{Cause: err}
	case code == codes.Canceled && ctx.Err() == nil: // the connection was closed
		return err
	}
	return &Unavailable{Cause: err}
}
