package router

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// servedStream serves the requests of one node (requests.go is the other end).
type servedStream struct {
	router *Router
	from   base.NodeID
	ctx    context.Context

	// sent has a channel for each response that holds memory, by request ID. It is closed when the response is sent.
	sent  sync.Map
	spans sync.Map // the tracing spans of unanswered requests, by request

	mu        sync.Mutex
	responses []*kvpb.Response
	writes    int    // number of writes that were accepted and not answered yet
	lastID    uint64 // ID of the last accepted request
	closing   bool   // no further request is accepted
	recvErr   error  // why the other end sends no more

	wake chan struct{} // capacity 1
}

// ServeRequests serves the requests of another node until the stream ends.
func (r *Router) ServeRequests(ctx context.Context, from base.NodeID, stream transport.Stream) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(r.ctx, cancel)()
	s := &servedStream{router: r, from: from, ctx: ctx, wake: make(chan struct{}, 1)}
	r.mu.Lock()
	s.closing = r.draining
	if !s.closing {
		r.serving[s] = struct{}{}
	}
	r.mu.Unlock()
	defer func() {
		r.mu.Lock()
		delete(r.serving, s)
		r.mu.Unlock()
		r.wake()
	}()
	if !r.spawn(func() { s.receive(stream) }) {
		return base.ErrStopped
	}
	for {
		responses, closing, err := s.take()
		for len(responses) > 0 {
			n := frameLen(responses)
			if err := sendFrame(stream, &kvpb.ResponseFrame{Responses: responses[:n]}); err != nil {
				return err
			}
			for _, resp := range responses[:n] {
				if sent, ok := s.sent.LoadAndDelete(resp.Id); ok {
					close(sent.(chan struct{}))
				}
			}
			clear(responses[:n])
			responses = responses[n:]
		}
		switch {
		case err != nil:
			return err
		case closing != nil:
			return sendFrame(stream, closing)
		}
		select {
		case <-s.wake:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// take returns the responses to send, and the last frame if the stream is closing and all writes are answered.
func (s *servedStream) take() (responses []*kvpb.Response, closing *kvpb.ResponseFrame, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	responses, s.responses = s.responses, nil
	if s.closing && s.writes == 0 {
		closing = &kvpb.ResponseFrame{Closing: true, LastId: s.lastID}
	}
	return responses, closing, s.recvErr
}

// receive accepts requests until the other end sends no more, or the stream is closing.
func (s *servedStream) receive(stream transport.Stream) {
	for {
		raw, err := stream.Recv()
		f := &kvpb.RequestFrame{}
		if err == nil {
			err = proto.Unmarshal(raw, f)
		}
		if err != nil {
			s.mu.Lock()
			s.recvErr = fmt.Errorf("requests of %s: %w", s.from, err)
			s.mu.Unlock()
			s.signal()
			return
		}
		for _, q := range f.Requests {
			if !s.accept(q) {
				return
			}
			s.serve(q)
		}
	}
}

func (s *servedStream) accept(q *kvpb.Request) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing {
		return false
	}
	s.lastID = q.Id
	if !repeatable(q.Kind) {
		s.writes++
	}
	return true
}

func (s *servedStream) signal() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// Drain ends the streams of other nodes' requests, as soon as all writes that came on them are answered. Call it after
// this node has handed its leaderships over and before its connections close: the other nodes then send their requests
// elsewhere, and no write is left with an unknown outcome. Drain returns when all streams have ended, or when ctx ends.
func (r *Router) Drain(ctx context.Context) {
	r.mu.Lock()
	r.draining = true
	for s := range r.serving {
		s.mu.Lock()
		s.closing = true
		s.mu.Unlock()
		s.signal()
	}
	r.mu.Unlock()
	for {
		r.mu.Lock()
		open, changed := len(r.serving), r.changed
		r.mu.Unlock()
		if open == 0 {
			return
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// serve starts to serve a request, and does not block.
func (s *servedStream) serve(q *kvpb.Request) {
	if q.Traceparent != "" {
		s.startSpan(q)
	}
	r, id := s.router, base.RangeID(q.RangeId)
	timeout := time.Duration(min(q.TimeoutMicros, uint64(base.RequestTimeout.Microseconds()))) * time.Microsecond
	until := r.store.Now().Add(timeout)
	done := func(m proto.Message, err error) { s.respond(q, m, err) }
	switch {
	case q.Kind == kvpb.RequestKind_REQUEST_KIND_PING:
		done(&emptypb.Empty{}, nil)
		return
	case q.Kind == kvpb.RequestKind_REQUEST_KIND_TXN_ACTIVE:
		done(r.serveTxnActive(q.Body))
		return
	case q.Kind == kvpb.RequestKind_REQUEST_KIND_DISK_SHORT:
		done(r.shortages.serveReport(s.from, q.Body))
		return
	case q.Kind == kvpb.RequestKind_REQUEST_KIND_STORE_LAGS:
		done(r.lags.serveReport(s.from, q.Body))
		return
	case !r.store.Has(id):
		done(nil, r.Absent(id))
		return
	}
	switch q.Kind {
	case kvpb.RequestKind_REQUEST_KIND_PROPOSE:
		r.proposeForPeer(id, q.Body, until, done)
	case kvpb.RequestKind_REQUEST_KIND_READ:
		s.read(id, timeout, q, &pb.RangeRequest{}, &pb.RangeResponse{})
	case kvpb.RequestKind_REQUEST_KIND_READ_TXN:
		s.read(id, timeout, q, &pb.TxnRequest{}, &pb.TxnResponse{})
	case kvpb.RequestKind_REQUEST_KIND_PAGE:
		s.read(id, timeout, q, &kvpb.PageRequest{}, &pb.RangeResponse{})
	case kvpb.RequestKind_REQUEST_KIND_DESCRIPTOR:
		s.async(timeout, done, func(ctx context.Context) (proto.Message, error) { return r.descriptorHere(ctx, id) })
	case kvpb.RequestKind_REQUEST_KIND_BLOCK_WRITES:
		s.blockWrites(id, until, q, done)
	case kvpb.RequestKind_REQUEST_KIND_UNBLOCK_WRITES:
		s.unblockWrites(id, until, q, done)
	case kvpb.RequestKind_REQUEST_KIND_CHANGES:
		s.serveChanges(id, until, timeout, q.Body, done)
	default:
		done(nil, status.Error(codes.Unimplemented, "unknown kind of request"))
	}
}

// proposeForPeer proposes the command of another node, and does not block. That node repeats a command for which there
// is no memory.
func (r *Router) proposeForPeer(
	id base.RangeID, command []byte, until base.Instant, done func(proto.Message, error),
) {
	if err := apply.CheckCommand(command); err != nil {
		done(nil, refusedCommand(err))
		return
	}
	if err := r.shortages.admit(id, command); err != nil {
		done(nil, err)
		return
	}
	if err := r.lags.admit(id, command); err != nil {
		done(nil, err)
		return
	}
	release := done
	if len(command) > memory.SmallRequestBytes {
		room, err := r.cfg.Budget.Requests().AdmitForwarded(len(command))
		if err != nil {
			done(nil, &base.Throttled{What: "memory for forwarded writes", RetryAfter: base.ThrottleRetry})
			return
		}
		release = func(m proto.Message, err error) {
			room.Release()
			done(m, err)
		}
	}
	// The command needs no clone, because decoding has copied it out of the frame.
	r.store.Enqueue(raftgroup.Proposal{Range: id, Data: command}, until, release)
}

// respond queues a response. The queue has no limit of its own, because there is at most one response per request.
func (s *servedStream) respond(q *kvpb.Request, m proto.Message, err error) {
	if q.Traceparent != "" {
		s.endSpan(q, err)
	}
	st, _ := s.router.store.State(base.RangeID(q.RangeId))
	resp := &kvpb.Response{Id: q.Id, Term: st.Term}
	if err == nil {
		resp.Body, err = proto.Marshal(m)
	}
	if moved, ok := errors.AsType[*base.RangeMoved](err); ok {
		err = &base.RangeMoved{
			Range:       moved.Range,
			Descriptors: s.router.routes.withNeighbours(moved.Descriptors),
			Absent:      moved.Absent,
		}
	}
	if err != nil {
		resp.Body, resp.Error = nil, transport.EncodeError(err)
		if resp.Error.RangeId == 0 {
			resp.Error.RangeId = q.RangeId
		}
	}
	s.mu.Lock()
	s.responses = append(s.responses, resp)
	if !repeatable(q.Kind) {
		assert.Debug(s.writes > 0, "a forwarded write is answered twice, or was not accepted")
		s.writes--
	}
	s.mu.Unlock()
	s.signal()
}

// async serves a request in a goroutine. The number of goroutines is limited by the number of requests of the other
// node's clients.
func (s *servedStream) async(
	timeout time.Duration, done func(proto.Message, error), f func(context.Context) (proto.Message, error),
) {
	started := s.router.spawn(func() {
		ctx, cancel := context.WithTimeout(s.ctx, timeout)
		defer cancel()
		done(f(ctx))
	})
	if !started {
		done(nil, base.ErrStopped)
	}
}

// read serves a linearizable read, in a goroutine, because it may wait for the read index and take long to evaluate.
func (s *servedStream) read(id base.RangeID, timeout time.Duration, q *kvpb.Request, req, out proto.Message) {
	done := func(m proto.Message, err error) { s.respond(q, m, err) }
	if err := proto.Unmarshal(q.Body, req); err != nil {
		done(nil, decodeError(err))
		return
	}
	account := s.router.cfg.Budget.NewPeerAccount(q.MaxResponseBytes)
	respondAndRelease := func(m proto.Message, err error) {
		if account.Bytes() == 0 {
			done(m, err)
			return
		}
		defer account.Shrink(0)
		sent := make(chan struct{})
		s.sent.Store(q.Id, sent)
		done(m, err)
		proto.Reset(out) // only the encoded response is needed now
		select {
		case <-sent:
		case <-s.ctx.Done():
		}
	}
	s.async(timeout, respondAndRelease, func(ctx context.Context) (proto.Message, error) {
		return out, s.router.readForPeer(ctx, id, req, out, account)
	})
}

func decodeError(err error) error {
	return status.Error(codes.InvalidArgument, "cannot decode the request: "+err.Error())
}

func refusedCommand(cause error) error {
	return status.Error(codes.InvalidArgument, "command not proposed: "+cause.Error())
}
