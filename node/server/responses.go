package server

import (
	"context"
	"errors"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/node/etcdapi"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/service"
)

// This file reserves room for the responses of etcd's API. Room is a share of the memory budget for unread responses
// (see backlog.go). A read takes room while it collects keys. If it finds no room, it drops its result, waits, and runs
// again.

// reservation is the room that a call holds for its next message. It is not safe for concurrent use.
type reservation struct {
	budget  *connBudget     // nil: the call has no limit
	account *memory.Account // the node's room for a response that is being built; nil until it is needed
	weight  int64           // the connection's room for that response
	held    claim           // the room of a finished response, which counts as unread
	next    claim           // the part of held that the next message takes
}

// trackedMessage is a message whose room is freed when gRPC has written it. It implements mem.BufferPool, because gRPC
// reports that only by returning buffers to their pool.
type trackedMessage struct {
	mem.NopBufferPool
	message any
	budget  *connBudget
	held    claim
	chunks  atomic.Int64 // the number of chunks that gRPC has yet to write
}

// gatewayStream is a stream of the HTTP handler. The handler asks for a message when it has written the previous one.
type gatewayStream struct {
	grpc.ClientStream
	budget *connBudget
	held   claim
}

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
	if found, ok := s.web.budgets.Load(firstHeader(ctx, gatewayRequestHeader)); ok {
		return reservation{budget: found.(*connBudget)}
	}
	// The HTTP request has ended. No client will read the response, but building it still takes memory.
	ended := s.gate.backlog.newConnBudget(nil /* socket */, true /* http */)
	ended.close()
	return reservation{budget: ended}
}

// reserveForWrite waits until there is room for the keys that a write will return, or refuses the write.
func (r *reservation) reserveForWrite(ctx context.Context, node *service.Node, req any) error {
	if r.budget == nil || isRepeatableRead(req) {
		return nil
	}
	reads := router.LargeReads(req)
	if len(reads) == 0 {
		return nil
	}
	if txn, ok := req.(*pb.TxnRequest); ok {
		if err := eval.CheckTxn(txn, node.EvalLimits()); err != nil {
			return err
		}
	}
	_, err := r.build(ctx, func(ctx context.Context) (any, error) {
		timeout := node.RequestTimeout + node.RoundTrips(requestRoundTrips)
		ctx, cancel := context.WithTimeoutCause(ctx, timeout, service.ErrServerTimeout)
		defer cancel()
		err := router.ChargeReads(ctx, node.Parts().Router, etcdapi.Keyspace(ctx), reads)
		return nil, service.MapServerTimeout(ctx, err)
	})
	return err
}

// respond runs the handler of a unary call, and returns its response when there is room for it.
func (r *reservation) respond(ctx context.Context, req any, run func(context.Context) (any, error)) (any, error) {
	if isRepeatableRead(req) {
		return r.Read(ctx, req, run)
	}
	resp, err := run(ctx)
	if err != nil || r.tryHold(sizeOf(resp)) {
		return resp, err
	}
	// The response cannot be computed again, so it needs memory while it waits.
	size, retained := sizeOf(resp), r.budget.backlog.memory.NewHold()
	if !retained.SetAside(r.budget.claimFor(size).bytes) {
		return nil, errResponseDropped
	}
	defer retained.Shrink(0)
	if err := r.hold(ctx, size); err != nil && err != base.ErrStopped {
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

// Read returns the result of a read, and holds room for it.
func (r *reservation) Read(
	ctx context.Context, req any, run func(context.Context) (any, error),
) (resp any, err error) {
	r.Cancel()
	for {
		if r.budget == nil || !collectsKeys(req) {
			resp, err = run(ctx)
		} else {
			resp, err = r.build(ctx, run)
		}
		if err != nil {
			return nil, err
		}
		size := sizeOf(resp)
		if r.tryHold(size) {
			return resp, nil
		}
		// Keys take more room while they are collected than when they are encoded.
		if err := r.await(ctx, r.budget.claimFor(max(size, int(r.account.Used()))).bytes); err != nil {
			return nil, err
		}
	}
}

// collectsKeys reports whether a read may return several keys. The size of a single key is limited.
func collectsKeys(req any) bool {
	get, _ := req.(*pb.RangeRequest)
	_, isTxn := req.(*pb.TxnRequest)
	return isTxn || len(get.GetRangeEnd()) > 0
}

// build repeats a read until there is room for the keys that it collects. The room grows with each attempt, up to that
// of the largest response.
func (r *reservation) build(ctx context.Context, run func(context.Context) (any, error)) (any, error) {
	r.openAccount()
	for {
		r.account.Rewind(0)
		resp, err := run(memory.WithAccount(ctx, r.account))
		if errors.Is(err, memory.ErrTooLarge) {
			r.budget.backlog.memory.CountRefusal()
		}
		if !errors.Is(err, memory.ErrNoRoom) {
			return resp, err
		}
		if err := r.await(ctx, r.account.RetryBytes()); err != nil {
			return nil, err
		}
	}
}

func (r *reservation) openAccount() {
	if r.account == nil {
		r.account = new(r.budget.backlog.memory.NewAccount(r.budget.copies()))
	}
}

// tryHold takes room for a message without waiting, and reports whether the message may be sent. If room is held
// already, the message is a part of that response.
func (r *reservation) tryHold(size int) bool {
	if r.budget == nil {
		return true
	}
	r.next = r.budget.claimFor(size)
	if r.held.bytes > 0 {
		return true
	}
	if r.next.bytes == 0 {
		r.Cancel()
		return true
	}
	r.openAccount()
	switch {
	case r.weight > r.next.weight:
		r.budget.room.Release(r.weight - r.next.weight)
	case r.weight > 0: // the call does not wait for its connection again if its result has grown
		r.next.weight = r.weight
	case !r.budget.room.TryAcquire(r.next.weight):
		return false
	}
	r.weight = r.next.weight
	if !r.budget.tryAdd(r.next, &r.account.Hold) {
		return false
	}
	assert.Debug(r.weight == r.next.weight, "a response would free other room than its call has taken")
	r.held, r.weight = r.next, 0
	return true
}

// hold takes room for a message, and waits if necessary.
func (r *reservation) hold(ctx context.Context, size int) error {
	for !r.tryHold(size) { // succeeds after the wait
		if err := r.await(ctx, r.next.bytes); err != nil {
			return err
		}
	}
	return nil
}

// await frees the call's room, and waits for the given amount.
func (r *reservation) await(ctx context.Context, bytes int64) error {
	r.Cancel()
	need := claim{bytes: bytes, weight: min(bytes, responseWeightMax)}
	if err := r.budget.acquire(ctx, need, &r.account.Hold); err != nil {
		return err
	}
	r.weight = need.weight
	return nil
}

// attach passes room on to the message for which it was taken, and returns what to give to gRPC. Over HTTP, the room is
// freed by gatewayStream, or at the end of the request.
func (r *reservation) attach(message any) any {
	if part := r.held.take(r.next); part.bytes > 0 && !r.budget.isHTTP {
		return &trackedMessage{message: message, budget: r.budget, held: part}
	}
	return message
}

// Cancel frees the room that no message has taken.
func (r *reservation) Cancel() {
	if r.account == nil {
		return
	}
	r.account.Shrink(0)
	if r.weight > 0 {
		r.budget.room.Release(r.weight)
	}
	if r.held.bytes > 0 {
		r.budget.release(r.held)
	}
	r.weight, r.held = 0, claim{}
}

// sizeOf returns the encoded size of a message.
func sizeOf(message any) int {
	if e, ok := message.(encodedMessage); ok {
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
			data = data[len(chunk):]
			if !mem.IsBelowBufferPoolingThreshold(cap(chunk)) {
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
	assert.Debug(t.chunks.Load() > 0, "the room of a message is freed twice")
	if t.chunks.Add(-1) == 0 {
		t.budget.release(t.held)
	}
}

// RecvMsg implements grpc.ClientStream.
func (s *gatewayStream) RecvMsg(message any) error {
	if s.held.bytes > 0 {
		s.budget.release(s.held)
		s.held = claim{}
	}
	err := s.ClientStream.RecvMsg(message)
	if err == nil {
		s.held = s.budget.claimFor(sizeOf(message))
	}
	return err
}
