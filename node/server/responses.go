package server

import (
	"context"
	"errors"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
)

// This file reserves room for the responses of etcd's API. Room is a share of the memory budget for unread responses
// (see backlog.go). The size of a response is known only when it exists, so a read that finds no room drops its result,
// waits, and runs again.

// reservation is the room that a call holds for its next message. It is not safe for concurrent use.
type reservation struct {
	budget *connBudget // nil: the call has no limit
	held   int64
}

// trackedMessage is a message whose room is freed when gRPC has written it. It implements mem.BufferPool, because gRPC
// reports that only by returning buffers to their pool.
type trackedMessage struct {
	mem.NopBufferPool
	message any
	budget  *connBudget
	held    int64
	chunks  atomic.Int64 // the number of chunks that gRPC has yet to write
}

// gatewayStream is a stream of the HTTP handler. The handler asks for a message when it has written the previous one.
type gatewayStream struct {
	grpc.ClientStream
	budget *connBudget
	held   int64
}

type reservationKey struct{}

var errResponseDropped = &base.Ambiguous{Cause: errors.New("too many responses wait for their clients to read them")}

// newReservation returns an empty reservation for a call. The methods of operators and nodes, and backups, have no
// limit.
func (s *Server) newReservation(ctx context.Context, method string) reservation {
	if !isClientRequest(method) || method == pb.Maintenance_Snapshot_FullMethodName {
		return reservation{}
	}
	if !isGateway(ctx) {
		return reservation{budget: connOf(ctx).budget}
	}
	found, _ := s.web.budgets.Load(firstHeader(ctx, gatewayRequestHeader))
	r, _ := found.(*connBudget) // nil if the HTTP request has ended
	return reservation{budget: r}
}

// respond runs the handler of a unary call, and returns its response when there is room for it.
func (r *reservation) respond(ctx context.Context, req any, run func() (any, error)) (resp any, err error) {
	if isRepeatableRead(req) {
		return r.read(ctx, run)
	}
	if resp, err = run(); err != nil || r.tryHold(sizeOf(resp)) {
		return resp, err
	}
	size, retained := sizeOf(resp), r.budget.backlog.retained
	if !retained.TryAcquire(r.budget.weight(size)) {
		return nil, errResponseDropped
	}
	defer retained.Release(r.budget.weight(size))
	if err := r.await(ctx, size); err != nil && err != base.ErrStopped {
		return nil, errResponseDropped
	}
	return resp, nil
}

// isRepeatableRead reports whether a request only reads, and may have a large response.
func isRepeatableRead(req any) bool {
	switch req := req.(type) {
	case *pb.RangeRequest, *pb.LeaseLeasesRequest, *pb.LeaseTimeToLiveRequest:
		return true
	case *pb.TxnRequest:
		return eval.IsReadOnly(req)
	}
	return false
}

// read returns the result of a read, and holds room for it. It runs the read at most twice.
func (r *reservation) read(ctx context.Context, run func() (any, error)) (any, error) {
	for {
		resp, err := run()
		if err != nil {
			return nil, err
		}
		size := sizeOf(resp)
		if r.tryHold(size) {
			return resp, nil
		}
		if err := r.await(ctx, size); err != nil {
			return nil, err
		}
	}
}

// tryHold grows or shrinks the reservation to fit a message, without waiting, and reports whether the message may be
// sent. A call that already holds some room may always send, so that it does not wait twice if its result has grown.
func (r *reservation) tryHold(size int) bool {
	if r.budget == nil {
		return true
	}
	switch need := r.budget.weight(size); {
	case need < r.held:
		r.budget.release(r.held - need)
		r.held = need
	case need > r.held:
		if !r.budget.tryAcquire(need - r.held) {
			return r.held > 0
		}
		r.held = need
	}
	return true
}

// await waits for room, after tryHold has failed.
func (r *reservation) await(ctx context.Context, size int) error {
	need := r.budget.weight(size)
	if err := r.budget.acquire(ctx, need); err != nil {
		return err
	}
	r.held = need
	return nil
}

// attach passes the room on to a message, and returns what to give to gRPC. Over HTTP, the room is freed by
// gatewayStream, or at the end of the request.
func (r *reservation) attach(message any) any {
	if r.held > 0 && !r.budget.isHTTP {
		message = &trackedMessage{message: message, budget: r.budget, held: r.held}
	}
	r.held = 0
	return message
}

// cancel frees the room that no message has taken.
func (r *reservation) cancel() { r.tryHold(0 /* size */) }

// sizeOf returns the encoded size of a message.
func sizeOf(message any) int {
	if e, ok := message.(*encodedResponse); ok {
		return e.Len()
	}
	m, _ := message.(proto.Message)
	return proto.Size(m)
}

// split returns the encoded message in chunks, so that a client that reads slowly is seen to make progress. The
// buffers must belong to no pool.
func (t *trackedMessage) split(encoded mem.BufferSlice) (chunks mem.BufferSlice) {
	t.chunks.Store(1) // an extra reference, so that the room is freed even if gRPC returns no chunk
	defer t.Put(nil)
	for _, buffer := range encoded {
		for data := buffer.ReadOnlyData(); len(data) > 0; {
			chunk := data
			if len(data) >= 2*responseChunkBytes {
				chunk = data[:responseChunkBytes]
			}
			if data = data[len(chunk):]; !mem.IsBelowBufferPoolingThreshold(cap(chunk)) {
				t.chunks.Add(1) // gRPC calls Put only for buffers above its pooling threshold
			}
			chunks = append(chunks, mem.NewBuffer(&chunk, t))
		}
	}
	return chunks
}

// Put implements mem.BufferPool.
func (t *trackedMessage) Put(chunk *[]byte) {
	if chunk != nil {
		t.budget.recordProgress()
	}
	if t.chunks.Add(-1) == 0 {
		t.budget.release(t.held)
	}
}

// RecvMsg implements grpc.ClientStream.
func (s *gatewayStream) RecvMsg(message any) error {
	if s.held > 0 {
		s.budget.release(s.held)
		s.held = 0
	}
	err := s.ClientStream.RecvMsg(message)
	if err == nil {
		s.held = s.budget.weight(sizeOf(message))
	}
	return err
}
