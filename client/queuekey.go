package client

import (
	"context"
	"sync/atomic"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// queueKey is the key of a session in one queue. All contenders of the session with the same prefix claim the same key,
// so only the last of them may delete it.
type queueKey struct {
	claims map[*contender]struct{} // contenders that wait for or hold ownership; guarded by Session.mu
	busy   chan struct{}           // capacity 1: full while a contender creates or deletes the key

	// deleting is set if a deletion has failed, and may still take effect. No contender may use the key until another
	// deletion has succeeded.
	deleting atomic.Bool
}

// lock excludes other contenders from creating or deleting the key.
func (qk *queueKey) lock(ctx context.Context) error {
	select {
	case qk.busy <- struct{}{}:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (qk *queueKey) unlock() {
	assert.Debug(len(qk.busy) == 1, "a session's key is unlocked twice")
	<-qk.busy
}

// claim registers a contender, and reports whether it was registered already.
func (s *Session) claim(c *contender) (qk *queueKey, claimedBefore bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	qk = s.queued[c.prefix]
	if qk == nil {
		qk = &queueKey{claims: make(map[*contender]struct{}), busy: make(chan struct{}, 1)}
		s.queued[c.prefix] = qk
	}
	_, claimedBefore = qk.claims[c]
	qk.claims[c] = struct{}{}
	return qk, claimedBefore
}

// neededByOthers reports whether a contender other than c needs the key.
func (s *Session) neededByOthers(qk *queueKey, c *contender) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return qk.neededByOthersLocked(c)
}

// neededByOthersLocked is Session.neededByOthers for a caller that holds Session.mu.
func (qk *queueKey) neededByOthersLocked(c *contender) bool {
	for other := range qk.claims {
		if other != c && !other.sweeper {
			return true
		}
	}
	return false
}

// release removes a contender's claim. gaveUp means that the contender's context ended before it could try to delete
// the key, which counts as a failed deletion.
func (s *Session) release(c *contender, gaveUp bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	qk := s.queued[c.prefix]
	_, isClaimed := qk.claims[c]
	assert.Debug(isClaimed, "a contender gives up a claim that it does not have")
	if gaveUp && !c.sweeper && !qk.neededByOthersLocked(c) {
		qk.deleting.Store(true)
	}
	delete(qk.claims, c)
	if len(qk.claims) == 0 && !qk.deleting.Load() {
		delete(s.queued, c.prefix)
	}
}

// startSweeper starts or restarts the sweeper of a queue: a goroutine that deletes the session's key whenever no
// contender claims it. A sweeper is needed after a failed request, which may have left the key in the queue.
//
// No comparison can stop a late request from creating the key, and nothing limits the request's delay. So the sweeper
// runs for the rest of the session, at the cost of one watch.
func (s *Session) startSweeper(prefix string) {
	ctx, cancel := context.WithCancel(s.ctx)
	s.mu.Lock()
	defer s.mu.Unlock()
	if stop := s.sweepers[prefix]; stop != nil {
		stop()
	}
	s.sweepers[prefix] = cancel
	go (&contender{session: s, prefix: prefix, sweeper: true}).sweep(ctx)
}

// sweep deletes the session's key whenever it exists without a contender, until ctx ends.
func (c *contender) sweep(ctx context.Context) {
	for wait := base.ReconnectMin; ctx.Err() == nil; wait = base.ReconnectBackoff.Next(wait) {
		// A watch starts with an empty update, so the loop also deletes a key that existed before the watch.
		for _, err := range c.session.kv.Watch(ctx, WatchOptions{Span: Key(c.key()), NoDelete: true}) {
			if err != nil || c.leave(ctx) != nil {
				break
			}
		}
		pause(ctx, wait)
	}
}
