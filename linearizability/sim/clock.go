package sim

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup/support"
)

// maxDrift is the largest drift, in parts per million, that the product assumes for the clocks of leases
// (support.MaxDrift).
const maxDrift = support.MaxDrift * 1000

// clock is a clock of a node. The monotonic clock, used for leases, is never set; faults change its rate within
// maxDrift. The wall clock can also jump and stop.
type clock struct {
	changedAt time.Duration // true time of the last change
	local     base.Instant  // reading at that time
	drift     int           // parts per million
	bound     int           // limit of drift; 0 means none
	frozen    int           // number of active faults that stop the clock
}

func newClock(p ClockPlan) clock {
	// Start far from zero, so that no offset or jump makes it negative.
	return clock{local: base.Instant(time.Hour + p.Offset), drift: p.Drift, bound: maxDrift}
}

// read returns the clock's reading at a true time.
func (c *clock) read(now time.Duration) base.Instant {
	if c.frozen > 0 {
		return c.local
	}
	d, drift := now-c.changedAt, time.Duration(c.drift)
	if c.bound > 0 {
		drift = max(min(drift, time.Duration(c.bound)), -time.Duration(c.bound))
	}
	// This is d * (1 + drift/1e6), computed in two parts to avoid an overflow.
	return c.local.Add(d + d/1_000_000*drift + d%1_000_000*drift/1_000_000)
}

// change applies f to the clock at the current true time.
func (c *clock) change(now time.Duration, f func(*clock)) {
	c.local, c.changedAt = c.read(now), now
	f(c)
	c.local = max(c.local, 1)
}
