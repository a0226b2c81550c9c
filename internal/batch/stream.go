package batch

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"sync"
	"time"
	"unicode/utf8"

	statuspb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/batchpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// ErrNotBatched means that a call had no effect and never will, and should be made as a unary call.
var ErrNotBatched = errors.New("the stream did not take the call")

// defaultResponseBytes is gRPC's limit for a response, unless an option sets another one.
const defaultResponseBytes = 4 << 20

// Stream is the client's end of a stream. It is safe for concurrent use.
type Stream struct {
	stream  batchpb.Batch_CallsClient
	peer    *peer.Peer
	wake    chan struct{} // capacity 1: send has work
	running sync.WaitGroup
	renewal *time.Timer // if not nil, it fires early when the stream has taken renewalBytes

	mu          sync.Mutex
	queue       []*call          // not sent yet
	sent        map[uint64]*call // sent and not answered, by ID
	canceledIDs []uint64         // not sent yet
	scratch     []byte           // for encoding calls
	lastID      uint64
	bytes       int   // an upper bound for the size of all calls so far
	closed      bool  // the stream takes no further call
	err         error // why the stream has broken
}

// call is a call that waits for its result. Stream.mu guards its fields until done is closed.
type call struct {
	message  batchpb.Call
	deadline time.Time // zero if there is none
	id       uint64    // 0 until the call is sent
	done     chan struct{}

	parts     [][]byte // the body before its last part
	bytesLeft int      // how much the response may still grow
	result    *batchpb.Result
	err       error // set if the call has ended without a result
}

// Open opens a stream with the headers of ctx, and waits until the node has accepted it. The stream breaks if ctx ends.
func Open(ctx context.Context, conn grpc.ClientConnInterface) (*Stream, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer time.AfterFunc(answerTimeout, cancel).Stop()
	var first *batchpb.CallsResponse
	stream, err := batchpb.NewBatchClient(conn).Calls(ctx, grpc.ForceCodecV2(Codec{encoding.GetCodecV2("proto")}))
	if err == nil {
		_ = stream.Send(&batchpb.CallsRequest{}) // Recv returns the error
		first, err = stream.Recv()
	}
	if err != nil {
		cancel()
		return nil, err
	}
	s := &Stream{stream: stream, wake: make(chan struct{}, 1), sent: make(map[uint64]*call)}
	s.peer, _ = peer.FromContext(stream.Context())
	if s.peer == nil {
		cancel()
		return nil, errors.New("an interceptor hides the peer of the stream")
	}
	s.deliver(first)
	s.running.Go(func() {
		defer cancel()
		s.receive()
	})
	s.running.Go(func() {
		s.send(ctx)
		defer time.AfterFunc(answerTimeout, cancel).Stop()
		<-ctx.Done()
	})
	return s, nil
}

// Close makes the stream take no further call. The stream ends when its pending calls have ended.
func (s *Stream) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	signal(s.wake)
}

// Wait waits until the stream has ended. It returns an error if the stream has broken.
func (s *Stream) Wait() error {
	s.running.Wait()
	return s.err
}

// Invoke is like grpc.ClientConn.Invoke, but may return ErrNotBatched. Of the headers in ctx, it sends only the route.
// As with a unary call, the option grpc.Peer is filled in if the call may have reached the node.
func (s *Stream) Invoke(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error {
	c := newCall(ctx, method, req, opts)
	if c == nil || !s.enqueue(c) {
		return ErrNotBatched
	}
	select {
	case <-c.done:
	case <-ctx.Done():
		s.mu.Lock()
		s.abandonLocked(c, status.FromContextError(ctx.Err()).Err())
		s.mu.Unlock()
	}
	if c.id == 0 || c.err == ErrNotBatched {
		return c.err
	}
	for _, o := range opts {
		switch o := o.(type) {
		case grpc.PeerCallOption:
			*o.PeerAddr = *s.peer
		case grpc.TrailerCallOption:
			if route := c.result.GetRoute(); len(route) > 0 {
				*o.TrailerAddr = metadata.Pairs(base.RouteTrailer, string(route))
			}
		}
	}
	if c.err != nil {
		return c.err
	}
	return c.decode(reply.(proto.Message))
}

// newCall encodes a call. It returns nil if a batch cannot carry the call.
func newCall(ctx context.Context, method string, req any, opts []grpc.CallOption) *call {
	c := &call{done: make(chan struct{}), bytesLeft: defaultResponseBytes}
	requestLimit := maxRequestBytes
	for _, o := range opts {
		switch o := o.(type) {
		case grpc.MaxRecvMsgSizeCallOption:
			c.bytesLeft = o.MaxRecvMsgSize
		case grpc.MaxSendMsgSizeCallOption:
			requestLimit = min(maxRequestBytes, o.MaxSendMsgSize)
		case grpc.PeerCallOption, grpc.TrailerCallOption, grpc.StaticMethodCallOption, grpc.FailFastCallOption,
			grpc.MaxRetryRPCBufferSizeCallOption:
		default:
			return nil
		}
	}
	c.deadline, _ = ctx.Deadline()
	c.message.Method = methods[method]
	for _, route := range metadata.ValueFromOutgoingContext(ctx, base.RouteHeader) {
		c.message.Route = route
	}
	m, ok := req.(proto.Message)
	if !ok || c.message.Method == 0 || proto.Size(m) > requestLimit || !utf8.ValidString(c.message.Route) ||
		ctx.Err() != nil {
		return nil
	}
	var err error
	c.message.Request, err = proto.Marshal(m)
	if err != nil {
		return nil
	}
	return c
}

// decode decodes the response into reply, or returns the node's error.
func (c *call) decode(reply proto.Message) error {
	body := c.result.Body
	if c.parts != nil {
		body = slices.Concat(append(c.parts, body)...)
	}
	var failure *statuspb.Status
	if c.result.Failed {
		failure = &statuspb.Status{}
		reply = failure
	}
	if err := proto.Unmarshal(body, reply); err != nil {
		return status.Errorf(codes.Internal, "cannot decode the response: %v", err)
	}
	if failure == nil {
		return nil
	}
	if failure.Code == int32(codes.OK) {
		return status.Error(codes.Internal, "the node reported a failure without a code")
	}
	return status.ErrorProto(failure)
}

func (s *Stream) enqueue(c *call) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	size := len(c.message.Request) + len(c.message.Route) + callOverheadBytes
	if s.closed || len(s.queue)+len(s.sent) >= maxPendingCalls || s.bytes+size > maxStreamBytes {
		return false
	}
	if s.bytes < renewalBytes && s.bytes+size >= renewalBytes && s.renewal != nil && s.renewal.Stop() {
		s.renewal.Reset(0)
	}
	s.bytes += size
	s.queue = append(s.queue, c)
	signal(s.wake)
	return true
}

// abandonLocked ends a call with an error, unless it has ended already, and tells the node to cancel it.
func (s *Stream) abandonLocked(c *call, err error) {
	switch {
	case c.result != nil || c.err != nil:
		return
	case c.id == 0:
		s.queue = slices.DeleteFunc(s.queue, func(queued *call) bool { return queued == c })
	default:
		s.canceledIDs = append(s.canceledIDs, c.id)
	}
	s.finishLocked(c, nil /* result */, err)
	signal(s.wake)
}

func (s *Stream) finishLocked(c *call, result *batchpb.Result, err error) {
	assert.Debug((result == nil) != (err == nil), "a call ends with both a result and an error, or with neither")
	delete(s.sent, c.id)
	c.result, c.err = result, err
	close(c.done)
}

// send sends calls and cancellations, until the stream is closed and no call is pending.
func (s *Stream) send(ctx context.Context) {
	pacer := newPacer()
	var err error // receive gets the cause, after the last results
	for {
		switch message, finished := s.take(err == nil); {
		case message != nil:
			err = pacer.send(ctx, s.stream.SendMsg, message)
		case finished:
			_ = s.stream.CloseSend() // never fails
			return
		default:
			<-s.wake
			runtime.Gosched() // lets the callers that are ready to run join the batch
		}
	}
}

// take returns the next message, whose calls count as sent from now on. If there is none, it reports whether there will
// never be another one.
func (s *Stream) take(canSend bool) (message *batchpb.CallsRequest, finished bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !canSend || len(s.queue)+len(s.canceledIDs) == 0 {
		assert.Debug(len(s.queue)+len(s.sent) <= maxPendingCalls, "a stream has too many pending calls")
		return nil, s.closed && len(s.sent) == 0
	}
	message, s.canceledIDs = &batchpb.CallsRequest{CanceledIds: s.canceledIDs}, nil
	taken, now, calls := 0, time.Now(), s.scratch[:0]
	for ; taken < len(s.queue) && len(calls) < messageBytes; taken++ {
		c := s.queue[taken]
		assert.Debug(c.id == 0 && c.err == nil, "a call is sent twice, or after it has ended")
		s.lastID++
		c.id, s.sent[s.lastID] = s.lastID, c
		if !c.deadline.IsZero() {
			c.message.TimeoutNanos = max(1, int64(c.deadline.Sub(now)))
		}
		calls = protowire.AppendVarint(calls, uint64(proto.Size(&c.message)))
		// Encoding cannot fail, because newCall has checked the only string.
		calls, _ = proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(calls, &c.message)
	}
	message.Calls, s.scratch = slices.Clone(calls), calls // a stats handler may keep the message
	s.queue = slices.Delete(s.queue, 0, taken)
	return message, false
}

// receive delivers results until the stream ends, and then ends the remaining calls.
func (s *Stream) receive() {
	message, err := s.stream.Recv()
	for ; err == nil; message, err = s.stream.Recv() {
		s.deliver(message)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.closed || len(s.sent) > 0 {
		// The status of the stream says nothing about its calls. Its code or its details could claim that a write was
		// rejected, so only its text is passed on.
		s.err = status.Errorf(codes.Unavailable, "the stream of batches has broken: %v", err)
	}
	s.closeAfterLocked(s.lastID)
	for _, c := range s.sent {
		s.finishLocked(c, nil /* result */, s.err)
	}
	assert.Debug(len(s.queue)+len(s.sent) == 0, "a call waits for a stream that has ended")
	signal(s.wake)
}

func (s *Stream) deliver(message *batchpb.CallsResponse) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, result := range message.Results {
		c := s.sent[result.Id]
		if c == nil {
			continue // abandoned
		}
		c.bytesLeft -= len(result.Body)
		switch {
		case c.bytesLeft < 0:
			s.abandonLocked(c, status.Error(codes.ResourceExhausted, "the response exceeds the client's size limit"))
		case result.More:
			c.parts = append(c.parts, result.Body)
		default:
			s.finishLocked(c, result, nil /* err */)
		}
	}
	if message.LastId != nil {
		s.closeAfterLocked(*message.LastId)
	}
	if s.closed {
		signal(s.wake)
	}
}

// closeAfterLocked closes the stream, and ends the calls that the node will never execute: those after lastID.
func (s *Stream) closeAfterLocked(lastID uint64) {
	for id, c := range s.sent {
		if id > lastID {
			s.finishLocked(c, nil /* result */, ErrNotBatched)
		}
	}
	for _, c := range s.queue {
		s.finishLocked(c, nil /* result */, ErrNotBatched)
	}
	s.queue, s.closed = nil, true
}
