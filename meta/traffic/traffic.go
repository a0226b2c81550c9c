// Package traffic judges whether the requests of a database's clients have become slower, or fail more often. The gate
// of a rollout and the throttle for copying both use it. It does no I/O and reads no clock.
//
// A Meter turns the cumulative counters of a storage into samples of about a second. Summarize takes the medians of a
// window of samples, and a Summary is compared with an earlier one. Medians ignore a rare slow query, which would
// dominate a mean. docs/design/rollouts.md has the measurements behind these rules.
package traffic

import (
	"cmp"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Counters is a reading of a storage's traffic. It has the fields of shard.Traffic, so each converts to the other.
type Counters struct {
	Series, Requests, Errors, Micros, InFlight uint64
}

// Sample describes the requests that ended between two readings. If Requests is 0, requests have waited, and none has
// ended.
type Sample struct {
	Requests, Errors uint64
	// Latency is the mean duration of the requests. If none has ended, it is the time for which they have waited.
	Latency time.Duration
	// Busy is the total duration of the requests, divided by the time between the readings. It exceeds 1 if requests
	// overlap.
	Busy float64
}

// Meter turns readings into samples. The zero value is ready for use.
type Meter struct {
	started      bool
	last         Counters
	endedAt      base.Instant // of the last reading that showed the end of a request
	waitingSince base.Instant // since when each reading has shown requests in flight, and none that has ended
}

// Summary describes a window of samples. Its zero value means that there were no requests.
type Summary struct {
	Samples  int
	Requests uint64 // in the whole window
	// The medians of the samples.
	Latency    time.Duration
	ErrorShare float64
	Busy       float64
}

// Observe takes a reading, about once a second. It returns no sample if the storage was idle, or if the counters have
// started again.
func (m *Meter) Observe(now base.Instant, c Counters) (_ Sample, ok bool) {
	before := *m
	*m = Meter{started: true, last: c, endedAt: now, waitingSince: now}
	last := before.last
	if !before.started || c.Series != last.Series || c.Requests < last.Requests || c.Errors < last.Errors ||
		c.Micros < last.Micros {
		return Sample{}, false
	}
	if requests := c.Requests - last.Requests; requests > 0 {
		took := time.Duration(min(c.Micros-last.Micros, maxMicros)) * time.Microsecond
		return Sample{
			Requests: requests,
			Errors:   min(c.Errors-last.Errors, requests),
			Latency:  took / time.Duration(min(requests, maxMicros)),
			Busy:     float64(took) / float64(max(now.Sub(before.endedAt), time.Millisecond)),
		}, true
	}
	m.endedAt = before.endedAt
	if c.InFlight == 0 || last.InFlight == 0 {
		return Sample{}, false
	}
	m.waitingSince = before.waitingSince
	if waited := now.Sub(m.waitingSince); waited >= minStall {
		return Sample{Latency: waited, Busy: float64(c.InFlight)}, true
	}
	return Sample{}, false
}

// Merge returns one sample for the samples that several storages took in the same second. A storage on which no request
// has ended counts only if that is true of all. Otherwise one long query on an idle node would slow down the result.
func Merge(samples []Sample) (sum Sample) {
	var took float64
	for _, s := range samples {
		if s.Requests > 0 {
			sum.Requests += s.Requests
			sum.Errors += s.Errors
			sum.Busy = max(sum.Busy, s.Busy)
			took += float64(s.Latency) * float64(s.Requests)
		}
	}
	if sum.Requests > 0 {
		sum.Latency = time.Duration(took / float64(sum.Requests))
	} else if len(samples) > 0 {
		return slices.MaxFunc(samples, func(a, b Sample) int { return cmp.Compare(a.Latency, b.Latency) })
	}
	return sum
}

// Summarize returns the summary of a window.
func Summarize(samples []Sample) Summary {
	if len(samples) == 0 {
		return Summary{}
	}
	s := Summary{
		Samples:    len(samples),
		Latency:    median(samples, func(s Sample) time.Duration { return s.Latency }),
		ErrorShare: median(samples, func(s Sample) float64 { return float64(s.Errors) / float64(max(s.Requests, 1)) }),
		Busy:       median(samples, func(s Sample) float64 { return s.Busy }),
	}
	for _, one := range samples {
		s.Requests += one.Requests
	}
	return s
}

// Slowdown returns the factor by which the latency has grown since an earlier window, or 0 if either has no samples.
// Latencies below latencyFloor count as equal, unless the storage is busy: the time per request then limits its
// throughput.
func (s Summary) Slowdown(before Summary) float64 {
	if s.Samples == 0 || before.Samples == 0 {
		return 0
	}
	floor := latencyFloor
	if s.Busy >= busyShare {
		floor = time.Microsecond
	}
	return float64(max(s.Latency, floor)) / float64(max(before.Latency, floor))
}

// ErrorGrowth returns the factor by which the share of failed requests has grown, or the share of the other requests
// has shrunk, whichever is greater. It is 0 if either window has no samples. Shares below errorFloor count as equal.
func (s Summary) ErrorGrowth(before Summary) float64 {
	if s.Samples == 0 || before.Samples == 0 {
		return 0
	}
	return max(max(s.ErrorShare, errorFloor)/max(before.ErrorShare, errorFloor),
		max(1-before.ErrorShare, errorFloor)/max(1-s.ErrorShare, errorFloor))
}

// median returns the lower of the two middle values if their number is even.
func median[T cmp.Ordered](samples []Sample, value func(Sample) T) T {
	values := make([]T, len(samples))
	for i, s := range samples {
		values[i] = value(s)
	}
	slices.Sort(values)
	return values[(len(values)-1)/2]
}
