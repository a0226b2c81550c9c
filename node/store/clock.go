package store

import (
	"sync"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/platform"
)

// Now returns the time since the machine booted, including the time during which it slept. Cairn relies only on the
// rate of this clock.
func Now() base.Instant { return base.Instant(platform.SinceBoot()) }

// steadyClock makes a clock monotonic: after a step back it continues from the last value. Otherwise a loop would hold
// no elections until the clock has caught up. It is safe for concurrent use. If two goroutines read the clock and take
// the lock in different orders, that is not a step back and must not make the clock run faster.
type steadyClock struct {
	read func() base.Instant

	mu    sync.Mutex
	last  base.Instant
	shift base.Instant
}

func (c *steadyClock) now() base.Instant {
	raw := c.read()
	c.mu.Lock()
	defer c.mu.Unlock()
	if raw+c.shift < c.last {
		if raw = c.read(); raw+c.shift < c.last {
			c.shift = c.last - raw
		}
	}
	c.last = raw + c.shift
	return c.last
}

// Now returns the store's monotonic time, which the deadlines of requests use.
func (s *Store) Now() base.Instant { return s.clock.now() }
