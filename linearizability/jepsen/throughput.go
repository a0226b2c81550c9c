package jepsen

import (
	"math"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/linearizability"
)

// meter counts client operations over time. It is safe for concurrent use. It uses a few hundred bytes of memory per
// bucket.
type meter struct {
	start time.Time

	mu      sync.Mutex
	buckets []bucket
}

// bucketWidth is the length of a bucket.
const bucketWidth = 500 * time.Millisecond

// bucket counts operations that ended within one bucketWidth.
type bucket struct {
	counts  Counts
	latency [latencySteps]uint32 // successful operations, by latency
}

// Latencies are counted in a histogram whose steps grow by a factor of 2^(1/4), so a percentile is at most 19 % too
// high.
const (
	latencySteps  = 88
	minLatency    = 20 * time.Microsecond // with 88 steps, the maximum is above a minute
	latencyFactor = 4                     // steps per factor of two
)

// Counts counts operations by outcome.
type Counts struct {
	OK      int `json:"ok"`
	Failed  int `json:"failed"`
	Unknown int `json:"unknown"`
}

// Total returns the number of operations.
func (c Counts) Total() int { return c.OK + c.Failed + c.Unknown }

func (c *Counts) add(o Counts) {
	c.OK += o.OK
	c.Failed += o.Failed
	c.Unknown += o.Unknown
}

func (c *Counts) count(o linearizability.Outcome) {
	switch o {
	case linearizability.OK:
		c.OK++
	case linearizability.Failed:
		c.Failed++
	default:
		c.Unknown++
	}
}

func newMeter(start time.Time) *meter { return &meter{start: start} }

// record counts an operation that ended at a given time.
func (m *meter) record(at time.Time, took time.Duration, o linearizability.Outcome) {
	i := int(at.Sub(m.start) / bucketWidth)
	m.mu.Lock()
	defer m.mu.Unlock()
	for len(m.buckets) <= i {
		m.buckets = append(m.buckets, bucket{})
	}
	b := &m.buckets[i]
	b.counts.count(o)
	if o == linearizability.OK {
		b.latency[latencyStep(took)]++
	}
}

func latencyStep(d time.Duration) int {
	if d <= minLatency {
		return 0
	}
	return min(latencySteps-1, int(math.Ceil(latencyFactor*math.Log2(float64(d)/float64(minLatency)))))
}

// latencyOf returns the upper limit of a step.
func latencyOf(step int) time.Duration {
	return time.Duration(float64(minLatency) * math.Exp2(float64(step)/latencyFactor))
}

// rateBetween returns the rate of successful operations in [from, to). Buckets at the edges count in proportion to
// their overlap.
func (m *meter) rateBetween(from, to time.Duration) (rate float64) {
	if to <= from {
		return 0
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	var ok float64
	for i := range m.buckets {
		low := time.Duration(i) * bucketWidth
		inside := min(to, low+bucketWidth) - max(from, low)
		if inside > 0 {
			ok += float64(m.buckets[i].counts.OK) * float64(inside) / float64(bucketWidth)
		}
	}
	return ok / (to - from).Seconds()
}

// Point is a point of the timeline.
type Point struct {
	At   float64 `json:"at"` // middle of the point's interval, in seconds since the start of the run
	Rate float64 `json:"rate"`
	// P99 is the latency of successful operations in milliseconds; 0 if there were none.
	P99 float64 `json:"p99_ms"`
}

// points returns the timeline. It merges adjacent buckets so that there are at most limit points.
func (m *meter) points(limit int) []Point {
	m.mu.Lock()
	defer m.mu.Unlock()
	bucketsPerPoint := (len(m.buckets) + limit - 1) / limit
	var out []Point
	for i := 0; i < len(m.buckets); i += bucketsPerPoint {
		var sum bucket
		n := min(bucketsPerPoint, len(m.buckets)-i)
		for _, b := range m.buckets[i : i+n] {
			sum.add(&b)
		}
		width := float64(n) * bucketWidth.Seconds()
		out = append(out, Point{
			At:   float64(i)*bucketWidth.Seconds() + width/2,
			Rate: float64(sum.counts.OK) / width,
			P99:  float64(sum.percentile(0.99)) / float64(time.Millisecond),
		})
	}
	return out
}

// during returns the sum of the buckets that lie within one of the intervals, which are relative to origin.
func (m *meter) during(origin time.Time, intervals []interval) *bucket {
	m.mu.Lock()
	defer m.mu.Unlock()
	var sum bucket
	for i := range m.buckets {
		from := m.start.Sub(origin) + time.Duration(i)*bucketWidth
		if slices.ContainsFunc(intervals, func(s interval) bool { return s.from <= from && from+bucketWidth <= s.to }) {
			sum.add(&m.buckets[i])
		}
	}
	return &sum
}

func (b *bucket) add(o *bucket) {
	b.counts.add(o.counts)
	for s, c := range o.latency {
		b.latency[s] += c
	}
}

// percentile returns the latency that the given share of successful operations did not exceed.
func (b *bucket) percentile(share float64) time.Duration {
	if b.counts.OK == 0 {
		return 0
	}
	need := uint32(math.Ceil(share * float64(b.counts.OK)))
	var seen uint32
	for s, c := range b.latency {
		seen += c
		if seen >= need {
			return latencyOf(s)
		}
	}
	return latencyOf(latencySteps - 1)
}
