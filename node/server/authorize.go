package server

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/node/rest"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/service"
)

// This file puts the node's authz.Guard in front of every call, every message of a stream, and every HTTP request.

// declareMethods returns the permissions of all registered methods, or an error if one has none.
func (s *Server) declareMethods() (map[string]*authz.Method, error) {
	methods := make(map[string]*authz.Method)
	var errs []error
	for service, info := range s.GetServiceInfo() {
		for _, m := range info.Methods {
			name := "/" + service + "/" + m.Name
			declared, err := authz.LookupMethod(name)
			methods[name], errs = declared, append(errs, err)
		}
	}
	return methods, errors.Join(errs...)
}

// checkBeforeRead runs before gRPC reads the request of a call. It skips the calls that the HTTP handler makes, because
// authorizeHTTP has already checked them.
func (s *Server) checkBeforeRead(ctx context.Context, info *tap.Info) (context.Context, error) {
	conn := connOf(ctx)
	if conn.caller.Kind == caller.Node || isGateway(ctx) {
		return ctx, nil
	}
	methods, err := s.methods()
	assert.Debug(err == nil, "the server serves a method that declares no permission")
	method := methods[info.FullMethodName]
	if method == nil {
		return ctx, nil // gRPC refuses it without reading
	}
	fields := 0
	for _, values := range info.Header {
		fields += len(values)
	}
	if fields > headerFieldsMax {
		return ctx, status.Error(codes.InvalidArgument, errManyHeaders.Error())
	}
	done, err := s.node.Guard.CheckBeforeRead(&authz.Call{Method: method, Caller: conn.caller, Token: tokenOf(ctx)})
	if done != nil {
		context.AfterFunc(ctx, done)
	}
	if err == nil {
		conn.markUsed(method.Needs)
	}
	return ctx, admissionStatus(ctx, method.Name, err)
}

// markUsed records a request on the connection, which protects the connection from being evicted as unused. Anonymous
// calls of public methods do not count. Connections of nodes are exempt from the limit of connections; without TLS, a
// node is recognized only by the methods that it calls.
func (a *acceptedConn) markUsed(needs authz.Permissions) {
	switch {
	case a.caller.Kind == caller.Insecure && needs&^(authz.Node|authz.Joiner) == 0:
		a.slot.Release()
	case needs != authz.Public || a.caller.Kind != caller.Anonymous:
		a.slot.Use()
	}
}

// screen builds the authz.Call for a request, and refuses it if its kind of caller may never call the method.
func (s *Server) screen(ctx context.Context, method string, req any) (authz.Call, error) {
	methods, err := s.methods()
	if err != nil {
		return authz.Call{}, err
	}
	c := authz.Call{Method: methods[method], Caller: originalCaller(ctx), Request: req, Keyspaces: s.etcd}
	if c.Method.Etcd {
		c.Token = tokenOf(ctx)
	}
	if err := c.Method.CheckSize(req); err != nil {
		return c, err
	}
	return c, s.node.Guard.Screen(&c)
}

// authorize admits a call, once the node may answer it and knows the users. The pass's End must be called.
func (s *Server) authorize(ctx context.Context, method string, req any) (*authz.Pass, error) {
	c, err := s.screen(ctx, method, req)
	if err != nil {
		return nil, err
	}
	if err := s.awaitService(ctx, method); err != nil {
		return nil, err
	}
	if n := s.node.Parts(); n != nil {
		if err := n.Users.Await(ctx, &c); err != nil {
			return nil, err
		}
	}
	return s.node.Guard.Admit(ctx, c)
}

// tokenOf returns the token of a call, from the header of etcd's client or from that of HTTP.
func tokenOf(ctx context.Context) string {
	for _, header := range []string{rpctypes.TokenFieldNameGRPC, rpctypes.TokenFieldNameSwagger} {
		if tokens := metadata.ValueFromIncomingContext(ctx, header); len(tokens) > 0 {
			return strings.TrimPrefix(tokens[0], bearer+" ")
		}
	}
	return ""
}

// tokenOfHTTP returns the token of an HTTP request, which may open a WebSocket.
func tokenOfHTTP(r *http.Request) string {
	if _, token, ok := strings.Cut(r.Header.Get("Sec-WebSocket-Protocol"), bearer+","); ok {
		return strings.TrimSpace(token)
	}
	return strings.TrimPrefix(r.Header.Get("Authorization"), bearer+" ")
}

// checkedStream checks each message of a stream. Its context ends when the caller loses a permission.
type checkedStream struct {
	grpc.ServerStream
	ctx  context.Context
	pass *authz.Pass
	room *reservation
}

// refusedMessage is the error for a message that failed its check. The stream can continue.
type refusedMessage struct{ error }

func (e refusedMessage) Unwrap() error { return e.error }

// GRPCStatus keeps the status of the cause, whose text etcd's clients compare.
func (e refusedMessage) GRPCStatus() *status.Status { return status.Convert(service.ToStatus(e.error)) }

// Context implements grpc.ServerStream.
func (s *checkedStream) Context() context.Context { return s.ctx }

// RecvMsg implements grpc.ServerStream.
func (s *checkedStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	if err := s.pass.Method.CheckSize(m); err != nil {
		return err
	}
	if err := s.pass.Check(s.ctx, m); err != nil {
		return refusedMessage{err}
	}
	return nil
}

// SendMsg implements grpc.ServerStream.
func (s *checkedStream) SendMsg(m any) error {
	if err := s.pass.MeterSend(s.ctx, m); err != nil {
		return err
	}
	if err := s.room.hold(s.ctx, sizeOf(m)); err != nil {
		return err
	}
	return s.ServerStream.SendMsg(s.room.attach(m))
}

// The HTTP handler calls the gRPC server over a connection within the process. That connection, and no other, names the
// caller in a header. The header is set from the context of the HTTP request, and replaces whatever the client has
// sent.
const (
	gatewayCallerHeader  = "cairn-caller-bin"
	gatewayNetwork       = "bufconn"
	gatewayRequestHeader = "cairn-http-request" // the key in web.budgets
)

// forwardingCaller returns the options that make the HTTP handler's connection send the caller of each call's context.
func forwardingCaller() []grpc.DialOption {
	withCaller := func(ctx context.Context) context.Context {
		raw, err := json.Marshal(caller.FromContext(ctx))
		assert.Debug(err == nil, "a caller cannot be encoded")
		md, _ := metadata.FromOutgoingContext(ctx)
		md = metadata.Join(md)
		md.Set(gatewayCallerHeader, string(raw))
		request, _ := ctx.Value(httpRequestKey{}).(string)
		md.Set(gatewayRequestHeader, request)
		return metadata.NewOutgoingContext(ctx, md)
	}
	return []grpc.DialOption{
		grpc.WithUnaryInterceptor(
			func(
				ctx context.Context,
				method string,
				req, reply any,
				cc *grpc.ClientConn,
				next grpc.UnaryInvoker,
				opts ...grpc.CallOption,
			) error {
				return next(withCaller(ctx), method, req, reply, cc, opts...)
			}),
		grpc.WithStreamInterceptor(
			func(
				ctx context.Context,
				d *grpc.StreamDesc,
				cc *grpc.ClientConn,
				method string,
				next grpc.Streamer,
				opts ...grpc.CallOption,
			) (grpc.ClientStream, error) {
				stream, err := next(withCaller(ctx), d, cc, method, opts...)
				if r := httpConnOf(ctx).budget; r != nil && err == nil {
					stream = &gatewayStream{ClientStream: stream, budget: r}
				}
				return stream, err
			}),
	}
}

// originalCaller returns the caller of a call's connection, or that of the HTTP request for which it is made.
func originalCaller(ctx context.Context) caller.Caller {
	if !isGateway(ctx) {
		return connOf(ctx).caller
	}
	var c caller.Caller // declared after the fast path, because it escapes to the heap
	if raw := metadata.ValueFromIncomingContext(ctx, gatewayCallerHeader); len(raw) != 1 ||
		json.Unmarshal([]byte(raw[0]), &c) != nil {
		return caller.Caller{}
	}
	return c
}

func isGateway(ctx context.Context) bool {
	p, ok := peer.FromContext(ctx)
	return ok && p.Addr.Network() == gatewayNetwork
}

// authorizeHTTP wraps a handler with a check of the caller's permissions. The JSON gateway and the REST API turn each
// request into a gRPC call, which is checked like any other. So on their routes, authorizeHTTP only refuses callers
// without any credentials, before the request is parsed.
func (s *Server) authorizeHTTP(route string, needs authz.Permissions, next http.Handler) http.Handler {
	method := &authz.Method{Name: route, Needs: needs, Etcd: route == gatewayRoute}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if needs == authz.Public {
			r.Body = http.MaxBytesReader(w, r.Body, authz.PublicRequestBytes)
		}
		c := authz.Call{Method: method, Caller: caller.FromContext(r.Context()), Token: tokenOfHTTP(r)}
		done, err := s.node.Guard.CheckBeforeRead(&c)
		if done != nil {
			defer done()
		}
		if err == nil && !method.Etcd && route != rest.Prefix {
			var pass *authz.Pass
			if pass, err = s.node.Guard.Admit(r.Context(), c); err == nil {
				defer pass.End(nil)
				r = r.WithContext(service.WithPass(r.Context(), pass))
			}
		}
		if err == nil {
			httpConnOf(r.Context()).markUsed(needs)
		}
		if err == nil && needs != authz.Public {
			in := incoming{budget: httpConnOf(r.Context()).budget}
			defer in.release()
			err = chargeBody(w, r, &in, &s.cfg)
		}
		if err != nil && route == rest.Prefix {
			rest.WriteError(w, service.ToStatus(err))
			return
		}
		if err != nil {
			st := status.Convert(service.ToStatus(err))
			w.Header().Set("Content-Type", "application/json")
			w.WriteHeader(runtime.HTTPStatusFromCode(st.Code()))
			writeJSON(w, map[string]any{"code": st.Code(), "message": st.Message()}) // as the gateway does
			return
		}
		next.ServeHTTP(w, r)
	})
}
