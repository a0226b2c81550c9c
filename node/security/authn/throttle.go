package authn

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/assert"
)

var errBusy = errors.New("too many TLS handshakes at once")

// handshakeSlots limits concurrent handshakes. Above the limit, a connection waits instead of being refused, because
// the clients behind one address often connect at the same time.
type handshakeSlots struct {
	all chan struct{} // a semaphore for the handshakes of all hosts

	mu    *sync.Mutex
	hosts map[string]*hostSlots
}

type hostSlots struct {
	taken chan struct{}
	users int // connections that hold or await a slot
}

func newSlots() handshakeSlots {
	return handshakeSlots{
		all:   make(chan struct{}, maxHandshakes),
		mu:    new(sync.Mutex),
		hosts: make(map[string]*hostSlots),
	}
}

// acquire waits for one of the host's slots until ctx ends. The returned acquireGlobal waits for one of the slots that
// all hosts share. It is called only after the ClientHello has arrived, so that a stalled socket holds no global slot.
// release frees both slots.
func (s handshakeSlots) acquire(
	ctx context.Context, host string,
) (acquireGlobal func() error, release func(), err error) {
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
		assert.Debug(h.users > 0 && s.hosts[host] == h, "the slot of a handshake is released twice")
		h.users--
		if h.users == 0 {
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

// logLimiter keeps repeated failures out of the log.
type logLimiter struct {
	mu    sync.Mutex
	since time.Time
	seen  map[string]bool
}

// admit reports whether a message is new in the current logRepeatInterval, and within maxDistinctLogs. If so, it
// remembers the message.
func (c *logLimiter) admit(message string, now time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if now.Sub(c.since).Abs() > logRepeatInterval {
		c.since, c.seen = now, make(map[string]bool)
	}
	if c.seen[message] || len(c.seen) >= maxDistinctLogs {
		return false
	}
	c.seen[message] = true
	return true
}
