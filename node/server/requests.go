package server

import (
	"context"
	"errors"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/memory"
)

// This file charges requests to the node's memory.Intake before they are read. requests_grpc.go and requests_http.go
// apply that to the two protocols.

// errBusy refuses a request for lack of memory. It is the error that etcd returns when it is overloaded.
var errBusy = rpctypes.ErrGRPCRequestTooManyRequests

// incoming is a request that needs room. It is not safe for concurrent use.
type incoming struct {
	budget *connBudget
	room   *memory.Request // nil until the request is admitted
}

// openCall is the room of a unary call. The zero value has none.
type openCall struct {
	sender *memory.Sender
	kind   memory.CallKind
}

// admitCall counts a client's unary call, or refuses it if the node has too many. The calls of the HTTP handler are not
// counted, because each has a connection, and because a health probe must not fail for the load.
func admitCall(ctx context.Context, method string) (openCall, error) {
	budget := connOf(ctx).budget
	if budget == nil || !isClientRequest(method) {
		return openCall{}, nil
	}
	call := openCall{sender: budget.sender, kind: memory.OtherCall}
	if strings.HasPrefix(method, "/etcdserverpb.KV/") {
		call.kind = memory.KeyCall
	}
	if !call.sender.BeginCall(call.kind) {
		budget.backlog.memory.Requests().CountRefusal()
		return openCall{}, errBusy
	}
	return call, nil
}

func (c openCall) end() {
	if c.sender != nil {
		c.sender.EndCall(c.kind)
	}
}

// admit returns when there is room to read a request of the given size.
func (r *incoming) admit(ctx context.Context, bytes int) error {
	return r.wait(ctx, func(ctx context.Context) (err error) {
		r.room, err = r.budget.sender.Admit(ctx, bytes)
		return err
	})
}

// receive calls read, which reads an admitted request. If the sender is so slow that it would delay others, receive
// calls abort from another goroutine. abort must make read return.
func (r *incoming) receive(read func() error, abort func()) error {
	done, aborted := make(chan struct{}), make(chan bool, 1)
	watch := time.AfterFunc(slowSendTime, func() {
		tooSlow := !r.awaitSender(done)
		if tooSlow {
			abort()
		}
		aborted <- tooSlow
	})
	err := read()
	close(done)
	if !watch.Stop() && <-aborted {
		return r.refuse()
	}
	return err
}

// awaitSender reports whether a slow sender has finished before it had to be refused.
func (r *incoming) awaitSender(done <-chan struct{}) bool {
	for began := time.Now(); r.room.MakeWay() && time.Since(began) < sendTimeout; {
		select {
		case <-done:
			return true
		case <-time.After(stallCheckInterval):
		}
	}
	return false
}

// run returns when there is room to decode and execute a request that was received.
func (r *incoming) run(ctx context.Context, bytes int) error {
	return r.wait(ctx, func(ctx context.Context) error {
		err := r.room.Run(ctx, bytes)
		for err == nil && r.budget.backlog.memory.Requests().Pauses(bytes) {
			select {
			case <-ctx.Done():
				err = context.Cause(ctx)
			case <-time.After(pausePoll):
			}
		}
		return err
	})
}

// chargeParts charges a running transaction for its number of nested messages. An empty one takes two bytes on the
// wire, and over a hundred when it is decoded.
func (r *incoming) chargeParts(parts, maxTxnOps int) error {
	switch {
	case parts <= freeTxnParts:
	case parts > max(maxTxnParts, txnPartsPerOp*maxTxnOps):
		return rpctypes.ErrGRPCTooManyOps
	case r.room.Grow(parts*txnPartBytes) != nil:
		return r.refuse()
	}
	return nil
}

// release frees the request's room, if it has any.
func (r *incoming) release() { r.room.Release() }

// wait runs a function that waits for room. It permits half of the time that the client has left. Otherwise a long
// line would admit only requests that are about to time out, and their clients would not know the outcome.
func (r *incoming) wait(ctx context.Context, await func(context.Context) error) error {
	limit := requestWaitMax
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)/2)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer time.AfterFunc(limit, func() { cancel(memory.ErrBusy) }).Stop()
	defer context.AfterFunc(r.budget.backlog.stopping, func() { cancel(base.ErrStopped) })()
	err := await(ctx)
	if errors.Is(err, memory.ErrBusy) {
		return r.refuse()
	}
	return err
}

func (r *incoming) refuse() error {
	r.budget.backlog.memory.Requests().CountRefusal()
	return errBusy
}
