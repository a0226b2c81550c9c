package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/metadata"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// keeper keeps the leases of a keyspace's sessions alive over one stream. It renews each lease after a third of its
// TTL, and batches renewals that are nearly due. At most one keep-alive per lease is pending, so that responses can be
// matched to requests. If a keep-alive is not answered within a third of the TTL, the keeper switches to another node.
type keeper struct {
	kv       KV
	answered atomic.Bool // the current stream has renewed a lease

	mu       sync.Mutex
	sessions map[int64]*Session // by lease ID
	changed  chan struct{}      // wakes the keeper before its next deadline
	onNew    context.CancelFunc // cancels the latest context of untilNewSession, if any
}

// keepAlive registers a session with the keeper of its keyspace. The keeper exists while it has sessions.
func (c *Client) keepAlive(s *Session) {
	c.keepersMu.Lock()
	defer c.keepersMu.Unlock()
	k, running := c.keepers[s.kv.keyspace]
	if !running {
		k = &keeper{kv: s.kv, sessions: make(map[int64]*Session), changed: make(chan struct{}, 1)}
		c.keepers[s.kv.keyspace] = k
	}
	s.keeper = k
	k.mu.Lock()
	defer k.mu.Unlock()
	k.sessions[s.lease.ID] = s
	if !running {
		go k.run()
	}
	if k.onNew != nil {
		k.onNew()
	}
	wake(k.changed)
}

// drop ends a session for the given reason.
func (k *keeper) drop(s *Session, cause error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	delete(k.sessions, s.lease.ID)
	s.cancel(cause)
	wake(k.changed)
}

// remaining returns how much longer the session's lease is certain to live.
func (k *keeper) remaining(s *Session) time.Duration {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.remainingLocked(s)
}

func (k *keeper) remainingLocked(s *Session) time.Duration {
	return s.lease.TTL - s.lease.TTL/leaseMarginDivisor - since(s.renewedAt)
}

// run renews leases, on one stream after the other, while there are sessions.
func (k *keeper) run() {
	wait, lastAddr := base.ReconnectMin, ""
	for {
		// Call untilNewSession before expire. Then every session either counts towards nextExpiry or cancels
		// sessionsUnchanged, so that no expiry is missed.
		sessionsUnchanged := k.untilNewSession()
		nextExpiry, hasSessions := k.expire()
		if !hasSessions && k.stopIfUnused() {
			return
		}
		assert.Debug(!hasSessions || nextExpiry > 0, "a session has outlived its lease")
		// Sessions must expire on time even if no node is reachable.
		ctx, cancel := context.WithTimeout(sessionsUnchanged, nextExpiry)
		addr, err := k.stream(ctx, lastAddr)
		switch {
		case errors.Is(err, ErrClosed):
			k.loseAll(err)
		case err != nil:
			if k.answered.Swap(false) {
				wait = base.ReconnectMin
			}
			lastAddr = addr
			pause(ctx, wait)
			wait = base.ReconnectBackoff.Next(wait)
		}
		cancel()
		if sessionsUnchanged.Err() != nil {
			wait = base.ReconnectMin // a node has just granted a lease, so the cluster is reachable
		}
	}
}

// untilNewSession returns a context that ends when a session is added. The keeper must then wake up, because the new
// lease may expire before all others.
func (k *keeper) untilNewSession() (ctx context.Context) {
	k.mu.Lock()
	defer k.mu.Unlock()
	ctx, k.onNew = context.WithCancel(context.Background())
	return ctx
}

// expire ends the sessions whose lease may have expired. It returns the time until the next lease may expire, and
// reports whether any session is left.
func (k *keeper) expire() (nextExpiry time.Duration, hasSessions bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for id, s := range k.sessions {
		left := k.remainingLocked(s)
		if left <= 0 {
			delete(k.sessions, id)
			s.cancel(ErrSessionLost)
			continue
		}
		if !hasSessions || left < nextExpiry {
			nextExpiry, hasSessions = left, true
		}
	}
	return nextExpiry, hasSessions
}

// stopIfUnused removes the keeper if it has no sessions.
func (k *keeper) stopIfUnused() bool {
	k.kv.client.keepersMu.Lock()
	defer k.kv.client.keepersMu.Unlock()
	k.mu.Lock()
	defer k.mu.Unlock()
	if len(k.sessions) > 0 {
		return false
	}
	assert.Debug(k.kv.client.keepers[k.kv.keyspace] == k, "a keyspace has two keepers")
	delete(k.kv.client.keepers, k.kv.keyspace)
	return true
}

// loseAll ends all sessions, because the client was closed.
func (k *keeper) loseAll(err error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, s := range k.sessions {
		s.cancel(fmt.Errorf("%w: %w", ErrSessionLost, err))
	}
	clear(k.sessions)
}

// stream renews leases over one stream, preferably not to the node at lastAddr, and returns the address that it used.
// It runs until the stream fails, or returns a nil error when no sessions are left.
func (k *keeper) stream(ctx context.Context, lastAddr string) (addr string, err error) {
	loc := k.kv.client.routes.find(k.kv.keyspace, nil)
	n, err := k.kv.client.pickConn(ctx, loc, lastAddr)
	if err != nil {
		return lastAddr, err
	}
	defer k.kv.client.conns.release(n)
	sctx, cancel := context.WithCancel(context.Background())
	in, err := pb.NewLeaseClient(n.grpcConn).
		LeaseKeepAlive(metadata.AppendToOutgoingContext(sctx, base.KeyspaceHeader, k.kv.keyspace))
	if err != nil {
		cancel()
		return n.addr, outcome(err, false /* sent */, reads)
	}
	streamErr := make(chan error, 1)
	var receiving sync.WaitGroup
	receiving.Go(func() { streamErr <- k.receive(in) })
	defer receiving.Wait()
	defer cancel()
	k.mu.Lock()
	for _, s := range k.sessions {
		s.pendingSince = nil // keep-alives of the previous stream will not be answered here
	}
	k.mu.Unlock()
	for {
		ids, next, stuck := k.takeDue()
		switch {
		case stuck:
			err := &Unavailable{Cause: fmt.Errorf("no response to a lease keep-alive from the node at %s", n.addr)}
			k.kv.client.invalidate(k.kv.keyspace, loc, n, err)
			return n.addr, err
		case next == 0:
			return n.addr, nil
		}
		for _, id := range ids {
			if in.Send(&pb.LeaseKeepAliveRequest{ID: id}) != nil {
				break // receive returns the cause
			}
		}
		timer, stop := after(next)
		select {
		case <-timer:
		case <-k.changed:
		case err := <-streamErr:
			stop()
			return n.addr, err
		}
		stop()
	}
}

// takeDue marks the leases to renew now as pending. It returns them, and the time until the next deadline, or 0 if no
// sessions are left. stuck is set if a keep-alive was not answered in time.
func (k *keeper) takeDue() (ids []int64, next time.Duration, stuck bool) {
	if _, hasSessions := k.expire(); !hasSessions {
		return nil, 0, false
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	for id, s := range k.sessions {
		third := s.lease.TTL / 3
		wait := third - since(s.renewedAt)
		switch {
		case s.pendingSince != nil:
			wait = third - since(*s.pendingSince)
			if wait <= 0 {
				return nil, 0, true
			}
		case wait <= third/4: // batched with those that are due now, to save wakeups and frames
			t := now()
			s.pendingSince, wait = &t, third
			ids = append(ids, id)
		}
		wait = max(min(wait, k.remainingLocked(s)), time.Millisecond)
		if next == 0 || wait < next {
			next = wait
		}
	}
	slices.Sort(ids)
	return ids, next, false
}

// receive handles responses until the stream breaks.
func (k *keeper) receive(in pb.Lease_LeaseKeepAliveClient) error {
	for {
		r, err := in.Recv()
		if errors.Is(err, io.EOF) {
			return &Unavailable{Cause: errors.New("keep-alive stream closed by the node")}
		}
		if err != nil {
			return outcome(err, true /* sent */, reads)
		}
		k.mu.Lock()
		s := k.sessions[r.ID]
		if s != nil && s.pendingSince != nil {
			if r.TTL > 0 {
				assert.Debug(!s.pendingSince.time.Before(s.renewedAt.time), "an older keep-alive counts as the latest")
				s.renewedAt, s.pendingSince = *s.pendingSince, nil
				k.answered.Store(true)
			} else {
				delete(k.sessions, r.ID)
				s.cancel(fmt.Errorf("%w: %w", ErrSessionLost, ErrLeaseNotFound))
			}
		}
		k.mu.Unlock()
		wake(k.changed)
	}
}
