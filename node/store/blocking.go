package store

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/tracing"
	"github.com/cairndb/cairn/raftgroup"
)

// outcome is the outcome of a proposal or read that a goroutine waits for.
type outcome struct {
	resp proto.Message
	err  error
}

type outcomeChan chan outcome

func (p outcomeChan) done(resp proto.Message, err error) { p <- outcome{resp, err} }

// Propose appends an encoded command to the log of a range, and returns its response when it is applied. If ctx ends
// earlier, the command may still be applied, and the error is a *base.Ambiguous. p.Change, if set, is the membership
// change that the command describes. The store takes ownership of p.Data.
func (s *Store) Propose(ctx context.Context, p raftgroup.Proposal) (_ proto.Message, err error) {
	_, span := tracing.Start(ctx, "store.propose")
	span.SetRange(p.Range)
	defer func() { span.End(err) }()
	wait := make(outcomeChan, 1)
	s.Enqueue(p, s.deadline(ctx), wait.done)
	select {
	case o := <-wait:
		return o.resp, o.err
	case <-ctx.Done():
		return nil, &base.Ambiguous{Cause: ctx.Err()}
	}
}

// Wait turns an asynchronous request into a blocking call. It calls start, and returns the outcome that is passed to
// done. If ctx ends first, it returns the error of ctx.
func (s *Store) Wait(ctx context.Context, start func(deadline base.Instant, done Done)) (proto.Message, error) {
	wait := make(outcomeChan, 1)
	start(s.deadline(ctx), wait.done)
	select {
	case o := <-wait:
		return o.resp, o.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// AwaitRead returns when the local replica is up to date for a linearizable read that starts now.
// A follower with a stalled disk applies nothing, so on such a follower AwaitRead returns a *base.NotLeader at once.
func (s *Store) AwaitRead(ctx context.Context, id base.RangeID) error {
	return s.AwaitReadWithin(ctx, id, base.RequestTimeout)
}

// AwaitReadWithin is like AwaitRead, but fails with context.DeadlineExceeded after limit.
func (s *Store) AwaitReadWithin(ctx context.Context, id base.RangeID, limit time.Duration) error {
	if s.DiskStalled() {
		if st, ok := s.State(id); ok && st.Role != raftgroup.Leader {
			return &base.NotLeader{Range: id, HintNode: st.LeaderNode, HintReplica: st.Leader}
		}
	}
	_, span := tracing.Start(ctx, "store.read_index")
	span.SetRange(id)
	_, err := s.Wait(ctx, func(deadline base.Instant, done Done) {
		s.ReadIndex(id, min(deadline, s.Now().Add(limit)), done)
	})
	span.End(err)
	return err
}

// deadline converts the deadline of ctx to the store's clock, and limits it to base.RequestTimeout from now.
func (s *Store) deadline(ctx context.Context) base.Instant {
	left := base.RequestTimeout
	if t, ok := ctx.Deadline(); ok {
		left = min(left, time.Until(t))
	}
	return s.Now().Add(left)
}
