package router

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/rangepb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/raftgroup"
)

// Attempt is the first attempt of a request, for which no goroutine waits (RFC 15). Its methods must not be called concurrently.
type Attempt interface {
	// Poll returns the response if the attempt has succeeded. It waits for nothing but a read of the store.
	Poll() (resp proto.Message, ok bool)
	// Wait completes the request as Write, Range or ReadTxn would, with all retries. An attempt needs it to notice a silent node, or the end of ctx.
	Wait(ctx context.Context) (proto.Message, error)
}

// StartWrite is Write without waiting. It returns nil, and has sent nothing, if the leader is unknown or unreachable, or if the command
// spans several ranges. Otherwise it calls wake at most once, when the attempt has an outcome. wake must not block or call the store.
func (r *Router) StartWrite(ks base.KeyspaceID, key []byte, cmd *kvpb.Command, timeout time.Duration, wake func()) Attempt {
	d := r.routes.find(ks, key)
	data, err := r.encode(cmd)
	if d == nil || err != nil || r.exceeds(cmd, d) {
		return nil
	}
	w := &writeAttempt{r: r, q: *newRequest(ks, key), cmd: cmd, data: data}
	w.q.changed = r.changes()
	if w.to, err = r.choose(&w.q, d); err != nil {
		return nil
	}
	if w.to.node == r.cfg.Node {
		w.local = make(chan outcome, 1)
		r.store.Enqueue(raftgroup.Proposal{Range: w.to.id, Data: data}, r.store.Now().Add(timeout), func(resp proto.Message, err error) {
			w.local <- outcome{resp, err}
			wake()
		})
		return w
	}
	if w.resp, err = newResponse(cmd); err != nil {
		return nil
	}
	w.stream = r.stream(w.to.node)
	req := &rangepb.Request{RangeId: uint64(w.to.id), Kind: rangepb.RequestKind_REQUEST_KIND_PROPOSE, Body: data}
	if w.call, err = w.stream.start(req, timeout, wake); err != nil {
		return nil
	}
	return w
}

type outcome struct {
	resp proto.Message
	err  error
}

type writeAttempt struct {
	r    *Router
	q    request
	to   target
	cmd  *kvpb.Command
	data []byte

	local  chan outcome // if this node leads; otherwise stream and call are set
	stream *requestStream
	call   *call

	outcome
	ended bool
}

// Poll implements Attempt.
func (w *writeAttempt) Poll() (proto.Message, bool) {
	if len(w.local) > 0 || w.call != nil && len(w.call.done) > 0 {
		w.await(context.Background())
	}
	return w.resp, w.ended && w.err == nil
}

// Wait implements Attempt.
func (w *writeAttempt) Wait(ctx context.Context) (proto.Message, error) {
	if !w.ended {
		w.await(ctx)
	}
	if w.q.err = w.err; w.err != nil {
		return w.r.write(ctx, &w.q, w.cmd, w.data)
	}
	return w.resp, nil
}

func (w *writeAttempt) await(ctx context.Context) {
	if w.call != nil {
		w.err = w.stream.finish(ctx, w.call, w.resp)
	} else {
		select {
		case w.outcome = <-w.local:
		case <-ctx.Done():
			w.err = &base.Ambiguous{Cause: ctx.Err()}
		}
	}
	if w.ended = true; w.err == nil {
		w.r.succeeded(&w.q, w.to)
	}
}

// StartRead is Range or ReadTxn without waiting, for a request that takes little time to evaluate. It returns nil if this node has no replica of the range.
// wake is called as by StartWrite.
func (r *Router) StartRead(ks base.KeyspaceID, req proto.Message, timeout time.Duration, wake func()) Attempt {
	a := &readAttempt{r: r, ks: ks, req: req}
	var key []byte
	var stale, ok bool
	switch req := req.(type) {
	case *pb.RangeRequest:
		key, stale, a.out = req.Key, req.Serializable, &pb.RangeResponse{}
	case *pb.TxnRequest:
		key, a.out = eval.FirstKey(req), &pb.TxnResponse{}
	}
	if a.id, ok = r.localRange(ks, key); !ok {
		return nil
	}
	if stale {
		a.ok = r.store.Read(a.id, req, a.out) == nil
	} else if served, err := r.store.ReadLeased(a.id, req, a.out); served {
		a.end(err)
	} else {
		caughtUp := make(chan error, 1)
		a.caughtUp = caughtUp
		r.store.ReadIndex(a.id, r.store.Now().Add(timeout), func(_ proto.Message, err error) {
			caughtUp <- err
			wake()
		})
		return a
	}
	wake()
	return a
}

type readAttempt struct {
	r        *Router
	ks       base.KeyspaceID
	id       base.RangeID
	req, out proto.Message
	caughtUp chan error // nil once the attempt has ended
	ok       bool
}

// Poll implements Attempt.
func (a *readAttempt) Poll() (proto.Message, bool) {
	if len(a.caughtUp) > 0 {
		a.read(<-a.caughtUp)
	}
	return a.out, a.ok
}

// Wait implements Attempt. A failed read starts over, which also finds the right error.
func (a *readAttempt) Wait(ctx context.Context) (proto.Message, error) {
	if a.caughtUp != nil {
		select {
		case err := <-a.caughtUp:
			a.read(err)
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	if a.ok {
		return a.out, nil
	}
	if txn, ok := a.req.(*pb.TxnRequest); ok {
		return a.r.ReadTxn(ctx, a.ks, txn)
	}
	return a.r.Range(ctx, a.ks, a.req.(*pb.RangeRequest))
}

func (a *readAttempt) read(err error) {
	if a.caughtUp = nil; err == nil {
		a.end(a.r.store.Read(a.id, a.req, a.out))
	}
}

func (a *readAttempt) end(err error) {
	if a.ok = err == nil; a.ok {
		a.r.outages.ended(a.id)
	}
}
