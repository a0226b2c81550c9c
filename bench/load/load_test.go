package load

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// taking returns an operation whose nth request takes the nth duration. The last duration repeats.
func taking(durations ...time.Duration) Operation {
	return func(ctx context.Context, r Request) error {
		return Sleep(ctx, durations[min(r.Sequence, len(durations)-1)])
	}
}

func TestClosedLoopExcludesWarmup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		milliseconds := func() (float64, error) { return float64(time.Since(start).Milliseconds()), nil }
		loop := ClosedLoop{Clients: 2, Warmup: 100 * time.Millisecond, Length: time.Second}
		got, err := loop.Run(t.Context(), taking(30*time.Millisecond), milliseconds)
		// Each client completes 33 operations during the measurement, at 120, 150, …, 1080 ms.
		if err != nil || got.Rate != 66 || len(got.Latencies) != 66 || got.CounterRates[0] != 1000 {
			t.Errorf("got %+v and error %v, want 66 operations and a counter rate of 1000", got, err)
		}
	})
}

func TestClosedLoopReportsOperationThatOutlastsIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		want := []time.Duration{time.Millisecond, 5 * time.Second}
		got, err := ClosedLoop{Clients: 1, Length: time.Second}.Run(t.Context(), taking(want...))
		if err != nil || got.Rate != 1 || !slices.Equal(got.Latencies, want) {
			t.Errorf("got %+v and error %v, want a rate of 1 and latencies %v", got, err, want)
		}
	})
}

func TestClosedLoopPausesAfterErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		refuse := func(context.Context, Request) error { return errors.New("refused") }
		got, err := ClosedLoop{Clients: 1, Length: 5 * errorPause}.Run(t.Context(), refuse)
		if err != nil || got.Rate != 0 || len(got.Errors) != 5 {
			t.Errorf("got %+v and error %v, want 5 failed operations", got, err)
		}
	})
}

func TestClosedLoopEndsWithContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := ClosedLoop{Clients: 3, Length: time.Hour}.Run(ctx, taking(time.Second))
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got error %v, want %v", err, context.DeadlineExceeded)
		}
	})
}

func TestOpenLoopKeepsItsRateWhileOperationsHang(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		from := time.Now()
		loop := StartOpenLoop(t.Context(), 1, 0, taking(0, time.Hour, time.Hour, 0))
		time.Sleep(4500 * time.Millisecond)
		to := time.Now()
		samples := loop.Stop()
		if succeeded, failed := len(samples.Latencies(from, to)), len(samples.Errors()); succeeded != 3 || failed != 2 {
			t.Errorf("got %d successes and %d timeouts, want 3 and 2", succeeded, failed)
		}
		if got := samples.LongestGap(from, to); got != 3*time.Second {
			t.Errorf("got a gap of %v, want 3s", got)
		}
	})
}
