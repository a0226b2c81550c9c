package client

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

// ErrSessionLost reports that a session's lease has ended, or may have. Another session may own its locks.
var ErrSessionLost = errors.New("session lost: its lease was not renewed in time")

// errSessionClosed ends pending calls of a session that was closed.
var errSessionClosed = errors.New("session closed")

// Session is a lease that the client keeps alive, and the owner of locks and leaderships. One stream serves all
// sessions of a keyspace.
//
// A session is *lost* if it cannot renew its lease, because no node is reachable or this program was paused. Then Done
// is closed and Err returns the cause, at least a tenth of the TTL before any node may end the lease. This holds
// because the client counts the TTL from when it sent the last answered keep-alive, whereas a node counts from when the
// keep-alive arrived. A lost session never recovers.
//
// A session alone does not protect against a program that is paused between checking the session and acting on it. So
// pass the *token* of the lock or leadership (Mutex.Lock) along with each action. Where the action takes effect, store
// the largest token seen, durably, and reject smaller ones. For writes to the keyspace itself, use a comparison
// (Mutex.Held).
type Session struct {
	kv     KV
	lease  Lease
	keeper *keeper

	ctx    context.Context // ends with the session
	cancel context.CancelCauseFunc

	// Guarded by keeper.mu.
	renewedAt    instant  // send time of the last answered keep-alive
	pendingSince *instant // send time of the pending keep-alive; nil if none

	mu       sync.Mutex
	queued   map[string]*queueKey          // by prefix, for the locks and elections in which the session takes part
	sweepers map[string]context.CancelFunc // by prefix; see startSweeper
}

// NewSession grants a lease and keeps it alive. If this program dies, other sessions may have to wait up to ttl for its
// locks. A ttl of 0 means one minute, as in etcd.
func (k KV) NewSession(ctx context.Context, ttl time.Duration) (*Session, error) {
	if ttl == 0 {
		ttl = defaultSessionTTL
	}
	began := now()
	l, err := k.Grant(ctx, ttl)
	if err != nil {
		return nil, err
	}
	s := &Session{kv: k, lease: l, renewedAt: began, queued: make(map[string]*queueKey)}
	s.sweepers = make(map[string]context.CancelFunc)
	s.ctx, s.cancel = context.WithCancelCause(context.Background())
	k.client.keepAlive(s)
	return s, nil
}

// Lease returns the session's lease.
func (s *Session) Lease() Lease { return s.lease }

// Done returns a channel that is closed when the session is lost or closed.
func (s *Session) Done() <-chan struct{} { return s.ctx.Done() }

// Err returns nil while the lease is certain to live. It checks the clock, so it notices a pause of this program before
// Done is closed.
func (s *Session) Err() error {
	if s.ctx.Err() == nil && s.keeper.remaining(s) <= 0 {
		s.keeper.drop(s, ErrSessionLost)
	}
	return context.Cause(s.ctx)
}

// Close ends the session and its lease, which releases its locks. After an error, the lease may live on for up to its
// TTL.
func (s *Session) Close(ctx context.Context) error {
	s.Orphan()
	err := s.kv.client.retryAmbiguous(ctx, func(ctx context.Context) error { return s.kv.Revoke(ctx, s.lease.ID) })
	if errors.Is(err, ErrLeaseNotFound) {
		return nil
	}
	return err
}

// Orphan ends the session without revoking its lease. The lease expires unless another client keeps it alive.
func (s *Session) Orphan() { s.keeper.drop(s, errSessionClosed) }

// withSession returns a context that also ends with the session.
func (s *Session) withSession(ctx context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(s.ctx, func() { cancel(context.Cause(s.ctx)) })
	return ctx, func() {
		stop()
		cancel(nil)
	}
}

// wrapErr adds the cause to err if the session has ended.
func (s *Session) wrapErr(err error) error {
	if cause := s.Err(); err != nil && cause != nil {
		return fmt.Errorf("%w (%w)", cause, err)
	}
	return err
}
