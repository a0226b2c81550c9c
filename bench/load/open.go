package load

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

// OpenLoop starts operations at a fixed rate, whether or not earlier ones have ended.
type OpenLoop struct {
	stop    context.CancelFunc
	pending sync.WaitGroup

	mu      sync.Mutex
	samples Samples
}

// Sample is the outcome of an operation. Its latency counts from Due, so that a stall shows in every operation that
// it has delayed.
type Sample struct {
	Due, End time.Time
	Err      error
}

// Samples are outcomes in any order.
type Samples []Sample

// StartOpenLoop starts operations until Stop is called or ctx ends.
func StartOpenLoop(ctx context.Context, perSecond float64, seed uint64, operation Operation) *OpenLoop {
	running, stop := context.WithCancel(ctx)
	l := &OpenLoop{stop: stop}
	l.pending.Go(func() {
		interval := time.Duration(float64(time.Second) / perSecond)
		for n, due := 0, time.Now(); Sleep(running, time.Until(due)) == nil; n, due = n+1, due.Add(interval) {
			l.pending.Go(func() {
				err := operation.execute(ctx, Request{Sequence: n, Random: rand.New(rand.NewPCG(seed, uint64(n)))})
				sample := Sample{Due: due, End: time.Now(), Err: err}
				l.mu.Lock()
				defer l.mu.Unlock()
				l.samples = append(l.samples, sample)
			})
		}
	})
	return l
}

// Samples returns the outcomes so far.
func (l *OpenLoop) Samples() Samples {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.samples)
}

// Stop waits for the pending operations, and returns all outcomes. It may be called repeatedly.
func (l *OpenLoop) Stop() Samples {
	l.stop()
	l.pending.Wait()
	return l.Samples()
}

// Latencies returns the latencies of the successful operations that were due in [from, to).
func (s Samples) Latencies(from, to time.Time) (latencies []time.Duration) {
	for _, sample := range s {
		if sample.Err == nil && within(sample.Due, from, to) {
			latencies = append(latencies, sample.End.Sub(sample.Due))
		}
	}
	return latencies
}

// Errors returns the errors of the failed operations.
func (s Samples) Errors() (errs []error) {
	for _, sample := range s {
		if sample.Err != nil {
			errs = append(errs, sample.Err)
		}
	}
	return errs
}

// LongestGap returns the longest part of [from, to) in which no operation ended successfully.
func (s Samples) LongestGap(from, to time.Time) (longest time.Duration) {
	times := []time.Time{from, to}
	for _, sample := range s {
		if sample.Err == nil && within(sample.End, from, to) {
			times = append(times, sample.End)
		}
	}
	slices.SortFunc(times, time.Time.Compare)
	for i := 1; i < len(times); i++ {
		longest = max(longest, times[i].Sub(times[i-1]))
	}
	return longest
}
