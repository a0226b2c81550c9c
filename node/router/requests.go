package router

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/tracing"
	"github.com/cairndb/cairn/transport"
)

// requestStream carries requests to one node, and their responses. It opens a stream when it has a request and none is
// open. Everything that was queued while a batch was being sent goes into the next one, so batches grow with the load.
//
// When the stream breaks, a request that was not sent had no effect, and a write that was sent is ambiguous. Two rules
// keep planned restarts from causing ambiguous writes. First, a new stream carries only a ping until the node has
// answered, because a node that is starting or stopping may refuse the stream. Second, a stopping node ends its streams
// itself, after it has answered all writes that it accepted. Its last frame has the ID of the last accepted request.
type requestStream struct {
	router *Router
	node   base.NodeID

	mu      sync.Mutex
	queue   []*kvpb.Request // not sent yet
	bytes   int             // total size of the queued requests
	lastID  uint64
	pending map[uint64]*call // queued, or sent and not answered
	running bool
	wake    chan struct{} // capacity 1; signals queued requests
}

// noRange is the range of a request that is addressed to a node, and not to one of its replicas.
const noRange base.RangeID = 0

// call is a request that waits for its response.
type call struct {
	id      uint64
	kind    kvpb.RequestKind
	rangeID base.RangeID
	sent    bool // guarded by requestStream.mu
	done    chan answer

	unanswered bool // sent, and ended without a response; set by finish
}

type answer struct {
	resp *kvpb.Response
	err  error
}

// stream returns the stream of requests to a node.
func (r *Router) stream(to base.NodeID) *requestStream {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.streams[to]
	if s == nil {
		s = &requestStream{router: r, node: to, pending: make(map[uint64]*call), wake: make(chan struct{}, 1)}
		r.streams[to] = s
	}
	return s
}

// repeatable reports whether a request may be sent again if its outcome is unknown.
func repeatable(kind kvpb.RequestKind) bool {
	return kind != kvpb.RequestKind_REQUEST_KIND_PROPOSE && kind != kvpb.RequestKind_REQUEST_KIND_UNBLOCK_WRITES
}

// silenceLimit returns how long a node may be silent while it serves a request. A large response delays the answers to
// pings.
func silenceLimit(kind kvpb.RequestKind) time.Duration {
	switch kind {
	case kvpb.RequestKind_REQUEST_KIND_READ, kvpb.RequestKind_REQUEST_KIND_READ_TXN,
		kvpb.RequestKind_REQUEST_KIND_PAGE,
		kvpb.RequestKind_REQUEST_KIND_CHANGES:
		return largeAnswerTimeout
	}
	return pingTimeout
}

// call sends a request, waits for the response and decodes it into out. If the node does not answer, and the request
// certainly had no effect or may be repeated, call returns a *base.NotLeader, so that the caller tries another node.
func (s *requestStream) call(
	ctx context.Context, id base.RangeID, kind kvpb.RequestKind, body []byte, out proto.Message,
) error {
	_, err := s.exchange(ctx, id, kind, body, out)
	return err
}

// exchange is like call, and also reports whether the request was sent but not answered. The node may still serve it
// then.
func (s *requestStream) exchange(
	ctx context.Context, id base.RangeID, kind kvpb.RequestKind, body []byte, out proto.Message,
) (unanswered bool, err error) {
	return s.roundTrip(ctx, &kvpb.Request{RangeId: uint64(id), Kind: kind, Body: body}, out)
}

func (s *requestStream) roundTrip(
	ctx context.Context, req *kvpb.Request, out proto.Message,
) (unanswered bool, err error) {
	_, span := tracing.Start(ctx, "router.forward")
	span.SetPeer(s.node)
	defer func() { span.End(err) }()
	timeout := base.RequestTimeout
	if t, ok := ctx.Deadline(); ok {
		timeout = max(0, time.Until(t))
	}
	req.Traceparent = span.Parent()
	c, err := s.start(req, timeout)
	if err != nil {
		return false, err
	}
	err = s.finish(ctx, c, out)
	return c.unanswered, err
}

// start sends a request. After an error, nothing was sent.
func (s *requestStream) start(req *kvpb.Request, timeout time.Duration) (*call, error) {
	id := base.RangeID(req.RangeId)
	if s.node == s.router.cfg.Node {
		return nil, &base.NotLeader{Range: id} // the descriptor lists no other node, and this one has no replica
	}
	if len(req.Body) > base.MaxFrameBytes {
		return nil, status.Errorf(codes.InvalidArgument, "a request of %d bytes; nodes send each other at most %d",
			len(req.Body), base.MaxFrameBytes)
	}
	if !s.router.responsive(s.node) {
		s.router.ping(s.node)
		return nil, &base.NotLeader{Range: id}
	}
	c := &call{rangeID: id, kind: req.Kind, done: make(chan answer, 1)}
	req.TimeoutMicros = uint64(timeout.Microseconds())
	return c, s.send(c, req)
}

// finish waits for the response to c, and decodes it into out.
func (s *requestStream) finish(ctx context.Context, c *call, out proto.Message) error {
	a, id := s.await(ctx, c), c.rangeID
	if a.resp == nil {
		s.mu.Lock()
		c.unanswered = c.sent
		s.mu.Unlock()
	}
	if a.resp.GetTerm() > 0 && !s.router.store.Has(id) {
		s.router.routes.recordTerm(id, a.resp.Term)
	}
	if a.err == nil && a.resp.Error != nil {
		a.err = transport.DecodeError(a.resp.Error)
	}
	if a.err == nil {
		if err := proto.Unmarshal(a.resp.Body, out); err != nil {
			a.err = &base.Ambiguous{Cause: fmt.Errorf("answer of %s: %w", s.node, err)}
		}
	}
	if _, ambiguous := errors.AsType[*base.Ambiguous](a.err); ambiguous && repeatable(c.kind) && ctx.Err() == nil {
		return &base.NotLeader{Range: id}
	}
	return a.err
}

// post sends a request without waiting for a response.
func (s *requestStream) post(id base.RangeID, kind kvpb.RequestKind, body []byte) {
	c := &call{rangeID: id, kind: kind, done: make(chan answer, 1)}
	_ = s.send(c, &kvpb.Request{RangeId: uint64(id), Kind: kind, Body: body}) // the request may be lost anyway
}

// await waits for the response, and pings the node meanwhile.
func (s *requestStream) await(ctx context.Context, c *call) answer {
	tick := time.NewTicker(pingInterval)
	defer tick.Stop()
	for {
		var changed <-chan struct{}
		if repeatable(c.kind) {
			changed = s.router.routeChanged()
		}
		needsLeader := c.kind == kvpb.RequestKind_REQUEST_KIND_BLOCK_WRITES
		err := s.router.checkReroute(s.node, c.rangeID, needsLeader, silenceLimit(c.kind))
		if err != nil && s.withdraw(c) {
			return answer{err: err}
		}
		select {
		case a := <-c.done:
			return a
		case <-changed:
		case <-tick.C:
			s.router.ping(s.node)
		case <-ctx.Done():
			return s.abandon(c, ctx.Err())
		case <-s.router.ctx.Done():
			return s.abandon(c, base.ErrStopped)
		}
	}
}

// abandon ends a call that is no longer waited for. Its outcome is ambiguous if it was sent.
func (s *requestStream) abandon(c *call, cause error) answer {
	s.mu.Lock()
	defer s.mu.Unlock()
	assert.Debug(cause != nil, "a request is abandoned without a cause")
	s.remove(c)
	if c.sent {
		cause = &base.Ambiguous{Cause: cause}
	}
	return answer{err: cause}
}

// withdraw removes a request that can be sent to another node instead. It returns false for a write that was sent.
func (s *requestStream) withdraw(c *call) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c.sent && !repeatable(c.kind) {
		return false
	}
	s.remove(c)
	return true
}

// remove removes a request. s.mu is held.
func (s *requestStream) remove(c *call) {
	delete(s.pending, c.id)
	if c.sent {
		return
	}
	s.queue = slices.DeleteFunc(s.queue, func(q *kvpb.Request) bool {
		if q.Id == c.id {
			s.bytes -= len(q.Body)
		}
		return q.Id == c.id
	})
	assert.Debug(s.bytes >= 0 && (len(s.queue) > 0 || s.bytes == 0), "the size of the queued requests is wrong")
}

// send queues a request. If it returns an error, the request will not be sent.
func (s *requestStream) send(c *call, req *kvpb.Request) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	assert.Debug(s.running || len(s.pending)+len(s.queue) == 0, "requests wait for a stream that has ended")
	if s.bytes > transport.FrameQueueBytes {
		return &base.Throttled{What: "requests to " + s.node.String(), RetryAfter: base.ThrottleRetry}
	}
	if !s.running {
		if !s.router.spawn(s.run) {
			return base.ErrStopped
		}
		s.running = true
	}
	assert.Debug(c.id == 0, "a request is queued twice")
	s.lastID++
	c.id, req.Id = s.lastID, s.lastID
	s.pending[c.id] = c
	s.queue = append(s.queue, req)
	s.bytes += len(req.Body)
	select {
	case s.wake <- struct{}{}:
	default:
	}
	return nil
}

// run opens a stream, and sends requests until it ends.
func (s *requestStream) run() {
	ctx, cancel := context.WithCancel(s.router.ctx)
	defer cancel()
	stream, err := s.router.peers.OpenStream(ctx, s.node, transport.Requests)
	if err != nil {
		s.end(streamEnd{cause: err})
		return
	}
	ended, accepted := make(chan streamEnd, 1), make(chan struct{})
	s.router.wg.Go(func() { ended <- s.receive(stream, sync.OnceFunc(func() { close(accepted) })) })
	err = sendFrame(stream, &kvpb.RequestFrame{
		Requests: []*kvpb.Request{{Kind: kvpb.RequestKind_REQUEST_KIND_PING}},
	})
	for ready := accepted; err == nil; ready = s.wake {
		select {
		case <-ready:
			err = s.sendQueued(stream)
		case how := <-ended:
			s.end(how)
			return
		}
	}
	if !errors.Is(err, io.EOF) { // after io.EOF, the last responses may still arrive
		cancel()
	}
	s.end(<-ended)
}

func (s *requestStream) sendQueued(stream transport.Stream) error {
	for {
		batch := s.take()
		if len(batch) == 0 {
			return nil
		}
		if err := sendFrame(stream, &kvpb.RequestFrame{Requests: batch}); err != nil {
			return err
		}
	}
}

// streamEnd describes how a stream ended. If stopped is set, the other node has accepted exactly the requests with IDs
// up to lastID.
type streamEnd struct {
	cause   error
	stopped bool
	lastID  uint64
}

func sendFrame(s transport.Stream, m proto.Message) error {
	raw, err := proto.Marshal(m)
	if err != nil {
		return err
	}
	return s.Send(raw)
}

// take returns the requests of the next batch.
func (s *requestStream) take() []*kvpb.Request {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := frameLen(s.queue)
	batch := s.queue[:n:n]
	for _, req := range batch {
		s.bytes -= len(req.Body)
		assert.Debug(s.pending[req.Id] != nil, "a request is sent after it was withdrawn")
		assert.Debug(!s.pending[req.Id].sent, "a request is sent twice")
		s.pending[req.Id].sent = true
	}
	s.queue = s.queue[n:]
	if len(s.queue) == 0 {
		assert.Debug(s.bytes == 0, "an empty queue of requests has a size")
		s.queue = nil
	}
	return batch
}

// frameLen returns how many of the first messages form the next frame: as many as fit into half of MaxFrameBytes, but
// at least one.
func frameLen[M interface{ GetBody() []byte }](ms []M) int {
	n, size := 0, 0
	for n < len(ms) && (n == 0 || size+len(ms[n].GetBody()) < base.MaxFrameBytes/2) {
		size += len(ms[n].GetBody()) + 64
		n++
	}
	return n
}

// receive delivers responses until the stream ends. It calls accepted after each frame but the last.
func (s *requestStream) receive(stream transport.Stream, accepted func()) streamEnd {
	for {
		raw, err := stream.Recv()
		if err != nil {
			return streamEnd{cause: err}
		}
		f := &kvpb.ResponseFrame{}
		if err := proto.Unmarshal(raw, f); err != nil {
			return streamEnd{cause: fmt.Errorf("cannot decode responses: %w", err)}
		}
		s.router.recordAnswer(s.node)
		for _, resp := range f.Responses {
			if c := s.takePending(resp.Id); c != nil {
				c.done <- answer{resp: resp}
			}
		}
		if f.Closing {
			return streamEnd{cause: errors.New("the node is stopping"), stopped: true, lastID: f.LastId}
		}
		accepted()
	}
}

// takePending removes a request that was sent, and returns it. It returns nil if none with this ID waits for a
// response.
func (s *requestStream) takePending(id uint64) *call {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.pending[id]
	if c == nil || !c.sent {
		return nil
	}
	delete(s.pending, id)
	return c
}

// end ends all pending requests.
func (s *requestStream) end(how streamEnd) {
	s.mu.Lock()
	assert.Debug(s.running, "a stream of requests ends twice")
	calls := s.pending
	s.pending, s.queue, s.bytes, s.running = make(map[uint64]*call), nil, 0, false
	s.mu.Unlock()
	for _, c := range calls {
		if !c.sent || how.stopped && c.id > how.lastID {
			c.done <- answer{err: &base.NotLeader{Range: c.rangeID}}
		} else {
			c.done <- answer{err: &base.Ambiguous{Cause: fmt.Errorf("%s: %w", s.node, how.cause)}}
		}
	}
}
