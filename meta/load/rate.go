package load

import (
	"math"

	"github.com/cairndb/cairn/internal/base"
)

// Rate is an exponentially decaying average of requests per second. Requests of one Add count as spread evenly since
// the last Add, so the result does not depend on how often Add is called.
type Rate struct {
	perSecond float64
	lastAdd   base.Instant
	pending   uint64 // requests that are not yet in perSecond, because the clock has not advanced
	// unknown is the weight in perSecond of the time before the measurement, if the rate of that time is not known to
	// be 0. It decays from 1.
	unknown float64
}

// NewRate returns a rate of 0.
func NewRate(now base.Instant) Rate { return Rate{lastAdd: now} }

// Add counts n requests since the last Add, and returns the rate of that interval alone. If the clock has not advanced,
// the requests are carried over to the next call.
func (r *Rate) Add(now base.Instant, n uint64) (latestRate float64) {
	r.pending += n
	dt := now.Sub(r.lastAdd).Seconds()
	if dt <= 0 {
		return r.perSecond
	}
	latestRate = float64(r.pending) / dt
	kept := math.Exp2(-dt / LoadHalfLife.Seconds())
	r.perSecond = r.perSecond*kept + latestRate*(1-kept)
	r.lastAdd, r.pending, r.unknown = now, 0, r.unknown*kept
	return latestRate
}

// PerSecond returns the average at the last Add.
func (r *Rate) PerSecond() float64 { return r.perSecond / max(1-r.unknown, minKnownWeight) }
