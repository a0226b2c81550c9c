// Package load measures how busy a range is, and finds the key at which to split it so that both halves share the load.
//
// Once a second, a Meter receives the number of served requests. While the range is hot, it also receives the keys of
// some sampled requests. The caller provides the time and random numbers.
//
// The split key comes from a reservoir sample of the requested keys (Algorithm R: Vitter, Random Sampling with a
// Reservoir, 1985). Each candidate counts the later requests to its left, to its right, and across it. CockroachDB's
// load-based splitting works the same way (pkg/kv/kvserver/split). If keys only grow, as in a queue or a log, all later
// requests are to the right of every candidate. No split helps then, and none is made.
package load

import (
	"github.com/cairndb/cairn/internal/base"
)

// Meter measures one range. It is not safe for concurrent use.
type Meter struct {
	rate      Rate
	latest    float64 // the rate between the last two calls of Observe
	rnd       *base.Rand
	settledAt base.Instant // the range counts as hot only from then on

	sample      *Sample      // nil while the range is not hot
	sampleStart base.Instant // start of the sample
	windows     int          // windows without a useful split key since the range is hot
}

// NewMeter returns a meter that starts now.
func NewMeter(now base.Instant, rnd *base.Rand) *Meter {
	return &Meter{rate: NewRate(now), rnd: rnd, settledAt: now.Add(LoadSettle)}
}

// Extrapolate makes a new meter average only over the time since its start. Its rate is then right after a second,
// instead of rising from 0 for several half-lives.
func (m *Meter) Extrapolate() { m.rate.unknown = 1 }

// Observation is the result of a window.
type Observation struct {
	Rate    float64  // requests per second
	Windows int      // consecutive hot windows, including this one; 0 if no window ended
	Best    SplitKey // the best split key found; no key if no request was seen
	Helps   bool     // whether to split there
}

// Observe adds n served requests, and returns a split key at the end of each window in which the range was hot. A range
// is hot if its average rate is at least threshold, and its latest rate at least threshold/2. The second condition
// excludes the time after a peak, while the average decays. A threshold of 0 turns splitting by load off.
func (m *Meter) Observe(now base.Instant, n uint64, threshold float64) Observation {
	m.latest = m.rate.Add(now, n)
	v := Observation{Rate: m.rate.PerSecond()}
	if threshold <= 0 || v.Rate < threshold || m.latest < threshold/2 || now < m.settledAt {
		m.sample, m.windows = nil, 0
		return v
	}
	if m.sample == nil {
		m.startWindow(now)
	}
	if now.Sub(m.sampleStart) < LoadWindow || m.sample.Seen() < MinSamples {
		return v
	}
	m.windows++
	v.Windows = m.windows
	v.Best, v.Helps = m.sample.Best()
	m.startWindow(now) // each window starts afresh
	return v
}

func (m *Meter) startWindow(now base.Instant) { m.sample, m.sampleStart = NewSample(m.rnd), now }

// Rate returns the requests per second at the last Observe.
func (m *Meter) Rate() float64 { return m.rate.PerSecond() }

// LatestRate returns the requests per second between the last two calls of Observe.
func (m *Meter) LatestRate() float64 { return m.latest }

// Hot reports whether the meter wants sampled keys.
func (m *Meter) Hot() bool { return m.sample != nil }

// Touch adds the keys of a sampled request.
func (m *Meter) Touch(s Span) {
	if m.sample != nil {
		m.sample.Touch(s)
	}
}

// Gap returns the number of requests until the next sample. The gap is random, so that a client that cycles through a
// few keys is not always sampled at the same key.
func (m *Meter) Gap() uint64 {
	mean := max(1, int64(m.rate.PerSecond()/SamplesPerSecond))
	return uint64(1 + m.rnd.Int63n(2*mean-1))
}
