package load

import (
	"math"

	"github.com/cairndb/cairn/internal/base"
)

// Rate is an exponentially decaying average of requests per second. Requests of one Add count as spread evenly since
// the last Add, so the result does not depend on how often Add is called.
type Rate struct {
	perSecond float64
	at        base.Instant
	pending   uint64 // added while no time had passed
}

// NewRate returns a rate of 0.
func NewRate(now base.Instant) Rate { return Rate{at: now} }

// Add counts n requests since the last Add, and returns the rate of that interval alone. If the clock did not advance,
// they count with the next ones.
func (r *Rate) Add(now base.Instant, n uint64) (lately float64) {
	r.pending += n
	dt := now.Sub(r.at).Seconds()
	if dt <= 0 {
		return r.perSecond
	}
	lately = float64(r.pending) / dt
	kept := math.Exp2(-dt / LoadHalfLife.Seconds())
	r.perSecond = r.perSecond*kept + lately*(1-kept)
	r.at, r.pending = now, 0
	return lately
}

// PerSecond returns the average at the last Add.
func (r *Rate) PerSecond() float64 { return r.perSecond }
