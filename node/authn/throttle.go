package authn

import (
	"context"
	"errors"
	"sync"
	"time"
)

var errBusy = errors.New("too many TLS handshakes at once")

// slots limits concurrent handshakes. A connection waits for its turn, because the clients behind one address often
// connect at the same time.
type slots struct {
	all chan struct{}

	mu    *sync.Mutex
	hosts map[string]*hostSlots
}

type hostSlots struct {
	taken chan struct{}
	users int // connections that hold or await a slot
}

func newSlots() slots {
	return slots{all: make(chan struct{}, maxHandshakes), mu: new(sync.Mutex), hosts: make(map[string]*hostSlots)}
}

// acquire waits for a slot of a host until ctx ends. share does the same for a slot of all hosts; it is called after
// the ClientHello, so that a stalled socket holds none. release frees both.
func (s slots) acquire(ctx context.Context, host string) (share func() error, release func(), err error) {
	s.mu.Lock()
	h := s.hosts[host]
	if h == nil {
		h = &hostSlots{taken: make(chan struct{}, maxHostHandshakes)}
		s.hosts[host] = h
	}
	h.users++
	s.mu.Unlock()
	var held []chan struct{}
	release = func() {
		for _, slot := range held {
			<-slot
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		if h.users--; h.users == 0 {
			delete(s.hosts, host)
		}
	}
	take := func(slot chan struct{}) error {
		select {
		case slot <- struct{}{}:
			held = append(held, slot)
			return nil
		case <-ctx.Done():
			return errBusy
		}
	}
	if err := take(h.taken); err != nil {
		release()
		return nil, nil, err
	}
	return func() error { return take(s.all) }, release, nil
}

// complaints keeps repeated failures out of the log.
type complaints struct {
	mu    sync.Mutex
	since time.Time
	seen  map[string]bool
}

// first reports whether a complaint should be logged.
func (c *complaints) first(complaint string, now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if now.Sub(c.since).Abs() > complaintInterval {
		c.since, c.seen = now, make(map[string]bool)
	}
	if c.seen[complaint] || len(c.seen) >= maxComplaints {
		return false
	}
	c.seen[complaint] = true
	return true
}
