package client

import "context"

// queueKey is the key of a session in one queue. All contenders of the session with the same prefix claim the same key, so only the last of them
// may delete it.
type queueKey struct {
	claims map[*contender]struct{} // contenders that wait for or hold ownership; guarded by Session.mu
	busy   chan struct{}           // capacity 1: full while a contender creates or deletes the key

	// deleting is set if a deletion has failed, and may still take effect. No contender may use the key until another deletion has succeeded. Only
	// a contender that has a claim and holds the key's lock writes it.
	deleting bool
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

func (qk *queueKey) unlock() { <-qk.busy }

// claim registers a contender, and reports whether it was registered already.
func (s *Session) claim(c *contender) (qk *queueKey, before bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	qk = s.queued[c.prefix]
	if qk == nil {
		qk = &queueKey{claims: make(map[*contender]struct{}), busy: make(chan struct{}, 1)}
		s.queued[c.prefix] = qk
	}
	_, before = qk.claims[c]
	qk.claims[c] = struct{}{}
	return qk, before
}

// shared reports whether more than one contender claims a key.
func (s *Session) shared(qk *queueKey) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(qk.claims) > 1
}

// release removes a contender.
func (s *Session) release(c *contender) {
	s.mu.Lock()
	defer s.mu.Unlock()
	qk := s.queued[c.prefix]
	if delete(qk.claims, c); len(qk.claims) == 0 && !qk.deleting {
		delete(s.queued, c.prefix)
	}
}
