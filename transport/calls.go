package transport

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
)

// Nodes call each other with unary gRPC. All of these calls are idempotent. A header identifies both nodes, like the
// first message of a stream, and errors keep their types (errors.go).

// Services is a set of gRPC services with unary methods. Invoke calls their implementations directly. The zero value is
// empty.
type Services struct {
	services []service
	methods  map[string]method
}

type service struct {
	desc *grpc.ServiceDesc
	impl any
}

type method struct {
	grpc.MethodDesc
	impl any
}

// RegisterService implements grpc.ServiceRegistrar. All services are registered before the first call.
func (s *Services) RegisterService(desc *grpc.ServiceDesc, impl any) {
	s.services = append(s.services, service{desc, impl})
	if s.methods == nil {
		s.methods = make(map[string]method)
	}
	for _, m := range desc.Methods {
		s.methods["/"+desc.ServiceName+"/"+m.MethodName] = method{m, impl}
	}
}

// Invoke implements grpc.ClientConnInterface.
func (s *Services) Invoke(ctx context.Context, name string, args, reply any, _ ...grpc.CallOption) error {
	m, ok := s.methods[name]
	if !ok {
		return status.Errorf(codes.Unimplemented, "unknown method %s", name)
	}
	decode := func(in any) error {
		proto.Merge(in.(proto.Message), args.(proto.Message))
		return nil
	}
	resp, err := m.Handler(m.impl, ctx, decode, nil)
	if err != nil {
		return err
	}
	proto.Merge(reply.(proto.Message), resp.(proto.Message))
	return nil
}

// NewStream implements grpc.ClientConnInterface.
func (s *Services) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, status.Error(codes.Unimplemented, "calls between nodes are unary")
}

// helloHeader holds a nodepb.Hello.
const helloHeader = "cairn-hello-bin"

// RegisterService implements grpc.ServiceRegistrar. It adds a service that other nodes call through Conn.
func (t *GRPC) RegisterService(desc *grpc.ServiceDesc, impl any) {
	t.calls.RegisterService(desc, impl)
}

// Serve registers the receiving side of the transport, and the services that were added to it, at a server.
func (t *GRPC) Serve(r grpc.ServiceRegistrar) {
	nodepb.RegisterTransportServer(r, t)
	for _, s := range t.calls.services {
		desc := *s.desc
		desc.Methods = nil
		for _, m := range s.desc.Methods {
			desc.Methods = append(desc.Methods, t.withPeerCheck(m))
		}
		r.RegisterService(&desc, s.impl)
	}
}

// withPeerCheck wraps a method, so that only nodes of this cluster can call it. The wrapper bypasses the server's
// interceptors, which are meant for clients.
func (t *GRPC) withPeerCheck(m grpc.MethodDesc) grpc.MethodDesc {
	return grpc.MethodDesc{
		MethodName: m.MethodName,
		Handler: func(
			impl any, ctx context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor,
		) (any, error) {
			h := &nodepb.Hello{}
			for _, raw := range metadata.ValueFromIncomingContext(ctx, helloHeader) {
				if err := proto.Unmarshal([]byte(raw), h); err != nil {
					return nil, status.Error(codes.InvalidArgument, err.Error())
				}
			}
			if err := t.admit(base.NodeID(h.FromNode), base.Incarnation(h.FromIncarnation), h); err != nil {
				return nil, err
			}
			resp, err := m.Handler(impl, ctx, decode, nil)
			if err != nil {
				return nil, toStatus(err)
			}
			return resp, nil
		},
	}
}

// Conn returns a connection for unary calls to a node. Calls to this node need no network, and work while its server is
// stopping. Errors have the types of package base, or wrap ErrUnreachable.
func (t *GRPC) Conn(to base.NodeID) grpc.ClientConnInterface {
	if to == t.cfg.Node {
		return &t.calls
	}
	return nodeConn{t, to}
}

type nodeConn struct {
	transport *GRPC
	to        base.NodeID
}

// Invoke implements grpc.ClientConnInterface.
func (c nodeConn) Invoke(ctx context.Context, name string, args, reply any, opts ...grpc.CallOption) error {
	p, err := c.transport.peer(c.to)
	if err != nil {
		return err
	}
	conn, err := p.connection(Requests)
	if err != nil {
		return err
	}
	hello, err := proto.Marshal(c.transport.hello(c.to, 0 /* no class */))
	if err != nil {
		return err
	}
	err = conn.Invoke(metadata.AppendToOutgoingContext(ctx, helloHeader, string(hello)), name, args, reply, opts...)
	if status.Code(err) == codes.Unavailable && !hasTypedError(err) {
		return fmt.Errorf("%w: %s: %s", ErrUnreachable, c.to, status.Convert(err).Message())
	}
	if ctx.Err() != nil && err != nil {
		return context.Cause(ctx)
	}
	return fromStatus(err)
}

// NewStream implements grpc.ClientConnInterface.
func (c nodeConn) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, errors.New("calls between nodes are unary: see OpenStream")
}
