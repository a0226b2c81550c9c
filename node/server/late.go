package server

import (
	"context"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/node/membership"
)

// lateService is a gRPC service whose implementation is supplied after the server has started.
type lateService struct {
	methods atomic.Pointer[map[string]grpc.MethodDesc]
	streams atomic.Pointer[map[string]grpc.StreamDesc]
	impl    any // set before methods and streams
}

// errStillJoining answers other nodes while this one is joining. They repeat the call later.
var errStillJoining = status.Error(codes.Unavailable,
	(&membership.Joining{Reason: "other nodes cannot connect yet"}).Error())

// Reserve registers placeholders for services that exist only once the node is a member. The node then registers the
// implementations with the registrar from LateRegistrar. gRPC takes no registrations after the server has started.
func (s *Server) Reserve(descs ...*grpc.ServiceDesc) {
	for _, desc := range descs {
		late := &lateService{}
		s.late[desc.ServiceName] = late
		reserved := grpc.ServiceDesc{ServiceName: desc.ServiceName, Metadata: desc.Metadata}
		for _, m := range desc.Methods {
			reserved.Methods = append(reserved.Methods, grpc.MethodDesc{
				MethodName: m.MethodName,
				Handler:    s.withCallerCheck(desc, m.MethodName, late.method(m.MethodName)),
			})
		}
		for _, st := range desc.Streams {
			reserved.Streams = append(reserved.Streams, grpc.StreamDesc{
				StreamName:    st.StreamName,
				Handler:       late.stream(st.StreamName),
				ServerStreams: st.ServerStreams,
				ClientStreams: st.ClientStreams,
			})
		}
		s.RegisterService(&reserved, nil)
	}
}

// withCallerCheck wraps a handler with a check of the caller. The server's interceptor cannot do that, because the
// transport replaces it for its unary methods, which only nodes may call.
func (s *Server) withCallerCheck(desc *grpc.ServiceDesc, name string, handler grpc.MethodHandler) grpc.MethodHandler {
	method := "/" + desc.ServiceName + "/" + name
	return func(impl any, ctx context.Context, decode func(any) error, i grpc.UnaryServerInterceptor) (any, error) {
		if _, err := s.screen(ctx, method, nil); err != nil {
			return nil, err
		}
		return handler(impl, ctx, decode, i)
	}
}

func (l *lateService) method(name string) grpc.MethodHandler {
	return func(_ any, ctx context.Context, decode func(any) error, i grpc.UnaryServerInterceptor) (any, error) {
		methods := l.methods.Load()
		if methods == nil {
			return nil, errStillJoining
		}
		return (*methods)[name].Handler(l.impl, ctx, decode, i)
	}
}

func (l *lateService) stream(name string) grpc.StreamHandler {
	return func(_ any, stream grpc.ServerStream) error {
		streams := l.streams.Load()
		if streams == nil {
			return errStillJoining
		}
		return (*streams)[name].Handler(l.impl, stream)
	}
}

// LateRegistrar returns a registrar for reserved services.
func (s *Server) LateRegistrar() grpc.ServiceRegistrar { return lateRegistrar(s.late) }

type lateRegistrar map[string]*lateService

// RegisterService implements grpc.ServiceRegistrar.
func (r lateRegistrar) RegisterService(desc *grpc.ServiceDesc, impl any) {
	l := r[desc.ServiceName]
	assert.Debug(l != nil && l.methods.Load() == nil, "a late service was not reserved, or is registered twice")
	l.impl = impl
	methods, streams := make(map[string]grpc.MethodDesc), make(map[string]grpc.StreamDesc)
	for _, m := range desc.Methods {
		methods[m.MethodName] = m
	}
	for _, st := range desc.Streams {
		streams[st.StreamName] = st
	}
	l.methods.Store(&methods)
	l.streams.Store(&streams)
}
