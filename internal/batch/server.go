package batch

import (
	"context"
	"io"
	"maps"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/batchpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// Server executes the calls of streams. It is safe for concurrent use.
type Server struct {
	kv          pb.KVServer
	interceptor grpc.UnaryServerInterceptor
	codec       encoding.CodecV2
	methods     map[batchpb.Method]servedMethod
	idleWorkers *semaphore.Weighted
}

type servedMethod struct {
	name    string
	handler grpc.MethodHandler
}

// servedStream is the node's end of a stream.
type servedStream struct {
	server  *Server
	stream  batchpb.Batch_CallsServer
	budget  *semaphore.Weighted
	wake    chan struct{} // capacity 1: send has work
	workers *workers

	// Only receive uses these fields. routeCtx has the headers of the stream, and the route of the previous call.
	headers  metadata.MD
	route    string
	routeCtx context.Context

	mu       sync.Mutex
	calls    map[uint64]*servedCall // accepted and not completely answered, by ID
	finished []*servedCall          // the calls whose results wait to be sent
	lastID   uint64                 // the ID of the last accepted call
	closed   bool                   // no further call is accepted
	mustSend bool                   // the client needs a message, even one without results
}

// servedCall is an accepted call. It implements grpc.ServerTransportStream, through which a handler sets the trailer.
type servedCall struct {
	method    servedMethod
	request   []byte
	malformed error // why the call cannot be executed, or nil
	ctx       context.Context
	cost      int64 // taken from the budget
	cancel    context.CancelFunc
	canceled  bool // the client wants no result; guarded by servedStream.mu
	result    *batchpb.Result
	body      mem.Reader // the part of the result that has not been sent
}

var errNoHeaders = status.Error(codes.Internal, "a call in a batch has no response headers")

// NewServer returns a Server. Its arguments must be those that serve unary calls. The buffers of a response are
// freed as they are sent, so the codec can limit the memory of large responses as it does for unary calls.
func NewServer(kv pb.KVServer, interceptor grpc.UnaryServerInterceptor, codec encoding.CodecV2) *Server {
	s := &Server{kv: kv, interceptor: interceptor, codec: codec, methods: make(map[batchpb.Method]servedMethod)}
	s.idleWorkers = semaphore.NewWeighted(int64(maxIdleWorkers))
	for _, m := range pb.KV_ServiceDesc.Methods {
		name := "/" + pb.KV_ServiceDesc.ServiceName + "/" + m.MethodName
		if method, ok := methods[name]; ok {
			s.methods[method] = servedMethod{name, m.Handler}
		}
	}
	return s
}

// Serve serves a stream, and returns when none of its calls is running. The streams of a connection share a budget of
// ConnectionBytes. When the budget is used up or accepting ends, Serve tells the client which call was the last that it
// accepted, and answers all calls up to that one.
func (s *Server) Serve(accepting context.Context, stream batchpb.Batch_CallsServer, budget *semaphore.Weighted) error {
	if !budget.TryAcquire(streamCostBytes) {
		return status.Error(codes.ResourceExhausted, "too many batches on this connection: use unary calls")
	}
	defer budget.Release(streamCostBytes)
	served := &servedStream{
		server:   s,
		stream:   stream,
		budget:   budget,
		wake:     make(chan struct{}, 1),
		routeCtx: stream.Context(),
		calls:    make(map[uint64]*servedCall),
	}
	served.workers = newWorkers(served.run, s.idleWorkers)
	served.headers, _ = metadata.FromIncomingContext(stream.Context())
	defer context.AfterFunc(accepting, served.close)()
	defer served.discardCalls()
	go served.receive() // ends when gRPC ends the stream, after Serve has returned
	return served.send()
}

func (s *servedStream) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.closed {
		s.closed, s.mustSend = true, true
		signal(s.wake)
	}
}

// receive starts and cancels calls until the client sends no more.
func (s *servedStream) receive() {
	defer s.close()
	for isFirst := true; ; isFirst = false {
		message, err := s.stream.Recv()
		if err != nil {
			return // unless the error is io.EOF, gRPC has ended the stream with it
		}
		for rest := message.Calls; len(rest) > 0; {
			encoded, n := protowire.ConsumeBytes(rest)
			if n < 0 || !s.start(encoded) {
				s.close()
				break
			}
			rest = rest[n:]
		}
		s.mu.Lock()
		for _, id := range message.CanceledIds {
			if c := s.calls[id]; c != nil {
				c.canceled = true
				c.cancel()
			}
		}
		if isFirst {
			s.mustSend = true
			signal(s.wake)
		}
		s.mu.Unlock()
	}
}

// start starts a call, and reports whether it was accepted. A malformed call is accepted, and fails.
func (s *servedStream) start(encoded []byte) bool {
	message, err := s.server.decodeCall(encoded)
	c := &servedCall{
		method:    s.server.methods[message.GetMethod()],
		request:   message.GetRequest(),
		malformed: err,
		cost:      callCostBytes + int64(min(len(encoded), maxCallBytes)),
	}
	ctx := grpc.NewContextWithServerTransportStream(s.withRoute(message.GetRoute()), c)
	if timeout := time.Duration(message.GetTimeoutNanos()); timeout != 0 {
		c.ctx, c.cancel = context.WithTimeout(ctx, timeout)
	} else {
		c.ctx, c.cancel = context.WithCancel(ctx)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed || !s.budget.TryAcquire(c.cost) {
		c.cancel()
		return false
	}
	s.lastID++
	c.result, s.calls[s.lastID] = &batchpb.Result{Id: s.lastID}, c
	s.workers.start(c)
	return true
}

// decodeCall decodes a call without its request. The result shares no memory with encoded.
func (s *Server) decodeCall(encoded []byte) (*batchpb.Call, error) {
	if len(encoded) > maxCallBytes {
		return nil, status.Errorf(codes.InvalidArgument,
			"a request in a batch may have at most %d bytes: use a unary call", maxRequestBytes)
	}
	message := &batchpb.Call{}
	if err := proto.Unmarshal(encoded, message); err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "cannot decode the call: %v", err)
	}
	if _, ok := s.methods[message.Method]; !ok {
		return nil, status.Errorf(codes.Unimplemented, "unknown method %d in a batch", message.Method)
	}
	return message, nil
}

// withRoute returns the context of the stream, with a route added to its headers.
func (s *servedStream) withRoute(route string) context.Context {
	if route != s.route {
		s.route, s.routeCtx = route, s.stream.Context()
		if route != "" {
			headers := make(metadata.MD, len(s.headers)+1)
			maps.Copy(headers, s.headers)
			headers[base.RouteHeader] = []string{route}
			s.routeCtx = metadata.NewIncomingContext(s.routeCtx, headers)
		}
	}
	return s.routeCtx
}

// execute runs a call as gRPC runs a unary call, and returns the encoded response.
func (s *Server) execute(c *servedCall) (mem.BufferSlice, error) {
	if c.malformed != nil {
		return nil, c.malformed
	}
	if err := c.ctx.Err(); err != nil {
		return nil, status.FromContextError(err).Err()
	}
	decode := func(req any) error {
		if err := s.codec.Unmarshal(mem.BufferSlice{mem.SliceBuffer(c.request)}, req); err != nil {
			return status.Errorf(codes.InvalidArgument, "cannot decode the request: %v", err)
		}
		return nil
	}
	resp, err := c.method.handler(s.kv, c.ctx, decode, s.interceptor)
	if err != nil {
		return nil, err
	}
	return s.codec.Marshal(resp)
}

// run executes a call, and queues its result.
func (s *servedStream) run(c *servedCall) {
	body, err := s.server.execute(c)
	c.cancel()
	defer body.Free() // the reader takes its own reference
	if err != nil {
		failure := status.Convert(err).Proto()
		failure.Message = strings.ToValidUTF8(failure.Message, "\uFFFD")
		encoded, err := proto.Marshal(failure)
		assert.Debug(err == nil, "cannot encode the status of a failed call")
		body, c.result.Failed = mem.BufferSlice{mem.SliceBuffer(encoded)}, true
	}
	c.body.Reset(body)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.finished = append(s.finished, c)
	signal(s.wake)
}

// send sends results, until the stream is closed and all accepted calls are answered.
func (s *servedStream) send() error {
	pacer := newPacer()
	for {
		switch message, finished := s.take(); {
		case message != nil:
			if err := pacer.send(s.stream.Context(), s.stream.SendMsg, message); err != nil {
				return err
			}
		case finished:
			return nil
		default:
			<-s.wake
			runtime.Gosched() // lets the calls that are ready to run join the batch
		}
	}
}

// take returns the next message. If there is none, it reports whether there will never be another one. A large result
// returns to the end of the queue after each part, so that it does not delay the others.
func (s *servedStream) take() (message *batchpb.CallsResponse, finished bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.finished) == 0 && !s.mustSend {
		return nil, s.closed && len(s.calls) == 0
	}
	message = &batchpb.CallsResponse{}
	if s.closed && s.mustSend {
		message.LastId = proto.Uint64(s.lastID)
	}
	taken := 0
	for size := 0; taken < len(s.finished) && size < messageBytes; taken++ {
		c := s.finished[taken]
		if c.canceled {
			s.removeLocked(c)
			continue
		}
		result, part := c.result, make([]byte, min(c.body.Remaining(), messageBytes))
		_, err := io.ReadFull(&c.body, part)
		assert.Debug(err == nil, "the body of a result is shorter than it claims")
		if c.body.Remaining() > 0 {
			result = &batchpb.Result{Id: result.Id, More: true}
			s.finished = append(s.finished, c)
		} else {
			s.removeLocked(c)
		}
		result.Body = part
		message.Results = append(message.Results, result)
		size += len(part) + len(result.Route) + resultOverheadBytes
	}
	s.finished, s.mustSend = slices.Delete(s.finished, 0, taken), false
	return message, false
}

func (s *servedStream) removeLocked(c *servedCall) {
	err := c.body.Close()
	assert.Debug(err == nil, "cannot free the body of a result")
	assert.Debug(s.calls[c.result.Id] == c, "the budget of a call is released twice")
	delete(s.calls, c.result.Id)
	s.budget.Release(c.cost)
}

// discardCalls waits for the calls of a stream that has ended, and frees their results. If any are left, the stream has
// broken, and so their contexts have ended.
func (s *servedStream) discardCalls() {
	s.close()
	s.workers.stop()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.calls {
		s.removeLocked(c)
	}
}

// Method implements grpc.ServerTransportStream.
func (c *servedCall) Method() string { return c.method.name }

// SetHeader implements grpc.ServerTransportStream.
func (*servedCall) SetHeader(metadata.MD) error { return errNoHeaders }

// SendHeader implements grpc.ServerTransportStream.
func (*servedCall) SendHeader(metadata.MD) error { return errNoHeaders }

// SetTrailer implements grpc.ServerTransportStream. The route is the only trailer that a node sets.
func (c *servedCall) SetTrailer(trailer metadata.MD) error {
	for _, route := range trailer[base.RouteTrailer] {
		c.result.Route = []byte(route)
	}
	return nil
}
