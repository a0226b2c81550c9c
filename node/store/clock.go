package store

import (
	"sync"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/platform"
)

// Now returns the time since the machine booted, including the time during which it slept. Cairn relies only on the
// rate of this clock.
func Now() base.Instant { return base.Instant(platform.SinceBoot()) }

// steadyClock makes a clock monotonic: if the clock steps back, steadyClock continues from the last value. Otherwise
// the loops would hold no elections until the clock had caught up. It is safe for concurrent use.
type steadyClock struct {
	read func() base.Instant

	mu    sync.Mutex
	last  base.Instant
	shift base.Instant // sum of all backward steps
}

func (c *steadyClock) now() base.Instant {
	raw := c.read()
	c.mu.Lock()
	defer c.mu.Unlock()
	if raw+c.shift < c.last {
		// Another goroutine may have read the clock later but taken the lock first. Read again to tell that from a real
		// backward step, because each false step would make this clock run fast.
		raw = c.read()
		if raw+c.shift < c.last {
			c.shift = c.last - raw
		}
	}
	assert.Debug(raw+c.shift >= c.last, "the store's clock goes back")
	c.last = raw + c.shift
	return c.last
}

// Now returns the store's monotonic time, which the deadlines of requests use.
func (s *Store) Now() base.Instant { return s.clock.now() }
