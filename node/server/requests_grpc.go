package server

import (
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/service"
)

// This file reads the requests of gRPC calls in gRPC's place. gRPC would read each message as soon as its size is
// declared, with one limit for all methods. Until a message is read here, flow control keeps all of it but
// memory.RequestWindowBytes at the client.

// messageSource is the part of gRPC's transport stream that reads messages. gRPC does not promise these methods. If a
// release drops them, gRPC reads the requests, and TestPublicRequestsAreNotBuffered fails.
type messageSource interface {
	ReadMessageHeader([]byte) error
	Read(n int) (mem.BufferSlice, error)
	RecvCompress() string
	WriteStatus(*status.Status) error
}

// requestReader reads the requests of one method. It is safe for concurrent use.
type requestReader struct {
	codec     codec
	maxBytes  int
	maxTxnOps int
	isPublic  bool // anyone may call the method, so it takes no room from others; authz.Guard limits its calls
	// keepsRoom is set if a request holds its room until it is answered. Other methods may wait for a long time, and
	// need room only until their request is decoded.
	keepsRoom bool
}

// readStream is a stream whose messages are read by a requestReader.
type readStream struct {
	grpc.ServerStream
	reader *requestReader
}

// RegisterService implements grpc.ServiceRegistrar.
func (s *Server) RegisterService(desc *grpc.ServiceDesc, impl any) {
	charged := *desc
	charged.Methods = slices.Clone(desc.Methods)
	for i, m := range desc.Methods {
		if reader := s.readerOf(desc, m.MethodName); reader != nil {
			charged.Methods[i].Handler = reader.wrap(m.Handler)
		}
	}
	for _, m := range desc.Streams {
		if reader := s.readerOf(desc, m.StreamName); reader != nil {
			s.readers["/"+desc.ServiceName+"/"+m.StreamName] = reader
		}
	}
	s.Server.RegisterService(&charged, impl)
	s.peers.RegisterService(&charged, impl)
}

// readerOf returns the reader for a method, or nil if only nodes may call the method.
func (s *Server) readerOf(desc *grpc.ServiceDesc, name string) *requestReader {
	method, err := authz.LookupMethod("/" + desc.ServiceName + "/" + name)
	if err != nil || method.Needs == authz.Node { // Serve reports the error
		return nil
	}
	r := &requestReader{
		codec:     newCodec(&s.traffic),
		maxBytes:  s.cfg.maxMessageBytes(),
		maxTxnOps: s.cfg.MaxTxnOps,
		isPublic:  method.Needs == authz.Public,
		keepsRoom: desc.ServiceName == pb.KV_ServiceDesc.ServiceName,
	}
	if r.isPublic {
		r.maxBytes = authz.PublicRequestBytes
	}
	return r
}

func (r *requestReader) wrap(handler grpc.MethodHandler) grpc.MethodHandler {
	return func(impl any, ctx context.Context, decode func(any) error, i grpc.UnaryServerInterceptor) (any, error) {
		source, ok := grpc.ServerTransportStreamFromContext(ctx).(messageSource)
		if !ok {
			return handler(impl, ctx, decode, i)
		}
		var in incoming
		defer in.release()
		return handler(impl, ctx, func(req any) error {
			err := r.read(ctx, source, &in, req)
			if !r.keepsRoom {
				in.release()
			}
			return readStatus(err)
		}, i)
	}
}

// RecvMsg implements grpc.ServerStream. Like gRPC's own method, it ends the stream after an error.
func (s readStream) RecvMsg(req any) error {
	source, ok := grpc.ServerTransportStreamFromContext(s.Context()).(messageSource)
	if !ok {
		return s.ServerStream.RecvMsg(req)
	}
	var in incoming
	defer in.release()
	err := s.reader.read(s.Context(), source, &in, req)
	if err == nil || err == io.EOF {
		return err
	}
	err = readStatus(err)
	_ = source.WriteStatus(status.Convert(err)) // fails if the stream has ended already
	return err
}

// read decodes the next message into req. It returns io.EOF if the client sends no more. The caller releases in.
func (r *requestReader) read(ctx context.Context, source messageSource, in *incoming, req any) error {
	var prefix [5]byte // gRPC's message header: a flag for compression, and the size
	if err := source.ReadMessageHeader(prefix[:]); err != nil {
		return err
	}
	declared, isCompressed := binary.BigEndian.Uint32(prefix[1:]), prefix[0] != 0
	if int64(declared) > int64(r.maxBytes) {
		return status.Errorf(codes.ResourceExhausted, "grpc: received message larger than max (%d vs. %d)",
			declared, r.maxBytes)
	}
	message, err := r.receive(ctx, source, in, int(declared))
	if err != nil {
		return err
	}
	defer func() { message.Free() }()
	size := int(declared)
	if isCompressed {
		if size, err = r.decompress(io.Discard, source, message); err != nil { // only measures it
			return err
		}
	}
	if err := r.awaitTurn(ctx, in, int(declared), size); err != nil {
		return err
	}
	if isCompressed {
		plain := bytes.NewBuffer(make([]byte, 0, size+bytes.MinRead))
		if _, err := r.decompress(plain, source, message); err != nil {
			return err
		}
		message.Free()
		message = mem.BufferSlice{mem.SliceBuffer(plain.Bytes())}
	}
	if txn, ok := req.(*pb.TxnRequest); ok && in.room != nil {
		whole := message.MaterializeToBuffer(mem.DefaultBufferPool())
		message.Free()
		message = mem.BufferSlice{whole}
		parts := countParts(whole.ReadOnlyData(), txn.ProtoReflect().Descriptor(), protowire.DefaultRecursionLimit)
		if err := in.chargeParts(parts, r.maxTxnOps); err != nil {
			return err
		}
	}
	if err := r.codec.Unmarshal(message, req); err != nil {
		return status.Errorf(codes.Internal, "grpc: failed to unmarshal the received message: %v", err)
	}
	return nil
}

// receive reads a message of the given size as soon as there is room for it.
func (r *requestReader) receive(
	ctx context.Context, source messageSource, in *incoming, size int,
) (mem.BufferSlice, error) {
	if !r.needsRoom(ctx, in, size) {
		return readBody(source, size)
	}
	if err := in.admit(ctx, size); err != nil {
		return nil, err
	}
	var message mem.BufferSlice
	read := func() (err error) {
		message, err = readBody(source, size)
		return err
	}
	if err := in.receive(read, func() { _ = source.WriteStatus(status.Convert(errBusy)) }); err != nil {
		message.Free()
		return nil, err
	}
	return message, nil
}

// awaitTurn returns when a message that was received may be decoded. size is its size after decompression.
func (r *requestReader) awaitTurn(ctx context.Context, in *incoming, received, size int) error {
	if !r.needsRoom(ctx, in, size) {
		return nil
	}
	if in.room == nil { // it was small until it was decompressed
		if err := in.admit(ctx, received); err != nil {
			return err
		}
	}
	return in.run(ctx, size)
}

// needsRoom reports whether a message must be charged, and then sets the budget of in. A call of the HTTP handler has
// no budget, because its request was charged when it arrived.
func (r *requestReader) needsRoom(ctx context.Context, in *incoming, size int) bool {
	if size > memory.SmallRequestBytes && !r.isPublic {
		in.budget = connOf(ctx).budget
	}
	return in.budget != nil
}

// decompress writes the plain form of a message to w, and returns its size.
func (r *requestReader) decompress(w io.Writer, source messageSource, message mem.BufferSlice) (int, error) {
	compressor := encoding.GetCompressor(source.RecvCompress())
	if compressor == nil {
		return 0, status.Error(codes.Internal, "grpc: compressed flag set with identity or empty encoding")
	}
	compressed := message.Reader()
	defer compressed.Close()
	plain, err := compressor.Decompress(compressed)
	if closer, ok := plain.(io.Closer); ok {
		defer closer.Close()
	}
	var size int64
	if err == nil {
		size, err = io.Copy(w, io.LimitReader(plain, int64(r.maxBytes)+1))
	}
	switch {
	case err != nil:
		return 0, status.Errorf(codes.Internal, "grpc: failed to decompress the received message: %v", err)
	case size > int64(r.maxBytes):
		return 0, status.Errorf(codes.ResourceExhausted,
			"grpc: received message after decompression larger than max %d", r.maxBytes)
	}
	return int(size), nil
}

func readBody(source messageSource, size int) (mem.BufferSlice, error) {
	message, err := source.Read(size)
	if err == io.EOF {
		err = io.ErrUnexpectedEOF
	}
	return message, err
}

// readStatus returns the error with which a call ends if its request was not read.
func readStatus(err error) error {
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		return status.Errorf(codes.Internal, "cannot read the request: %v", err)
	}
	return service.ToStatus(err)
}

// countParts returns the number of messages that are nested in an encoded message, down to the given depth. It stops at
// malformed data, which the decoder reports.
func countParts(encoded []byte, message protoreflect.MessageDescriptor, depth int) (parts int) {
	for len(encoded) > 0 && depth > 0 {
		number, kind, tagBytes := protowire.ConsumeTag(encoded)
		_, _, fieldBytes := protowire.ConsumeField(encoded)
		if fieldBytes < 0 {
			break
		}
		field := message.Fields().ByNumber(number)
		if field != nil && field.Message() != nil && kind == protowire.BytesType {
			nested, _ := protowire.ConsumeBytes(encoded[tagBytes:])
			parts += 1 + countParts(nested, field.Message(), depth-1)
		}
		encoded = encoded[fieldBytes:]
	}
	return parts
}
