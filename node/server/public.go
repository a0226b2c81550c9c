package server

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/node/security/authz"
)

// This file limits the requests of public methods, which anyone may call. gRPC has one limit for all methods, so each
// such call could make the node buffer or decompress megabytes.

// messageSource is the part of gRPC's transport stream that reads messages. gRPC does not promise these methods. If a
// release drops them, a large request is refused only after it was read, and TestPublicRequestsAreNotBuffered fails.
type messageSource interface {
	ReadMessageHeader([]byte) error
	Read(n int) (mem.BufferSlice, error)
	RecvCompress() string
}

// publicStream is the stream of a public method with a single request.
type publicStream struct {
	grpc.ServerStream
	server *Server
}

var errLargePublic = status.Errorf(codes.ResourceExhausted,
	"a request of this method may have at most %d bytes", authz.PublicRequestBytes)

// RegisterService implements grpc.ServiceRegistrar.
func (s *Server) RegisterService(desc *grpc.ServiceDesc, impl any) {
	isPublic := func(name string) bool {
		method, err := authz.LookupMethod("/" + desc.ServiceName + "/" + name) // Serve reports the error
		return err == nil && method.Needs == authz.Public
	}
	limited := *desc
	limited.Methods, limited.Streams = slices.Clone(desc.Methods), slices.Clone(desc.Streams)
	for i, m := range desc.Methods {
		if isPublic(m.MethodName) {
			limited.Methods[i].Handler = s.publicHandler(m.Handler)
		}
	}
	for i, m := range desc.Streams {
		if isPublic(m.StreamName) && !m.ClientStreams {
			limited.Streams[i].Handler = func(impl any, stream grpc.ServerStream) error {
				return m.Handler(impl, publicStream{stream, s})
			}
		}
	}
	s.Server.RegisterService(&limited, impl)
}

func (s *Server) publicHandler(handler grpc.MethodHandler) grpc.MethodHandler {
	return func(impl any, ctx context.Context, decode func(any) error, i grpc.UnaryServerInterceptor) (any, error) {
		return handler(impl, ctx, func(req any) error { return s.receivePublic(ctx, req, decode) }, i)
	}
}

// RecvMsg implements grpc.ServerStream.
func (p publicStream) RecvMsg(req any) error {
	return p.server.receivePublic(p.Context(), req, p.ServerStream.RecvMsg)
}

// receivePublic decodes the only request of a call into req. It refuses a large request as soon as its size is
// declared.
func (s *Server) receivePublic(ctx context.Context, req any, decodeUnlimited func(any) error) error {
	source, ok := grpc.ServerTransportStreamFromContext(ctx).(messageSource)
	if !ok {
		return decodeUnlimited(req)
	}
	message, err := readPublic(source)
	if err == nil {
		err = newCodec(&s.traffic).Unmarshal(mem.BufferSlice{mem.SliceBuffer(message)}, req)
	}
	if _, ok := status.FromError(err); !ok {
		return status.Errorf(codes.Internal, "cannot read the request: %v", err)
	}
	return err
}

func readPublic(source messageSource) ([]byte, error) {
	var prefix, next [5]byte // gRPC's message header: a flag for compression, and the size
	if err := source.ReadMessageHeader(prefix[:]); err != nil {
		return nil, err
	}
	size := binary.BigEndian.Uint32(prefix[1:])
	if size > authz.PublicRequestBytes {
		return nil, errLargePublic
	}
	buffers, err := source.Read(int(size))
	if err != nil {
		return nil, err
	}
	message := buffers.Materialize()
	buffers.Free()
	if err := source.ReadMessageHeader(next[:]); err == nil {
		return nil, errors.New("the method takes only one request")
	} else if err != io.EOF {
		return nil, err
	}
	if prefix[0] == 0 {
		return message, nil
	}
	compressor := encoding.GetCompressor(source.RecvCompress())
	if compressor == nil {
		return nil, errors.New("it is compressed, but has no grpc-encoding")
	}
	plain, err := compressor.Decompress(bytes.NewReader(message))
	if err != nil {
		return nil, err
	}
	if closer, ok := plain.(io.Closer); ok {
		defer closer.Close()
	}
	message, err = io.ReadAll(io.LimitReader(plain, authz.PublicRequestBytes+1))
	if len(message) > authz.PublicRequestBytes {
		return nil, errLargePublic
	}
	return message, err
}
