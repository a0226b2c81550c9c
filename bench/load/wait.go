package load

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

// Counter reads a value that only grows, such as the CPU time of a process.
type Counter func() (float64, error)

// Rates waits for the given time, and returns the increase per second of each counter.
func Rates(ctx context.Context, length time.Duration, counters ...Counter) ([]float64, error) {
	start := time.Now()
	before, err := readAll(counters)
	if err != nil {
		return nil, err
	}
	if err := Sleep(ctx, length-time.Since(start)); err != nil {
		return nil, err
	}
	elapsed := time.Since(start)
	after, err := readAll(counters)
	rates := make([]float64, len(after))
	for i := range after {
		rates[i] = (after[i] - before[i]) / elapsed.Seconds()
	}
	return rates, err
}

// Sleep waits for the given time. It returns an error only if ctx has ended.
func Sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err()
}

// Poll calls check at an interval until it succeeds. After the timeout, it returns the last error of check.
func Poll(ctx context.Context, interval, timeout time.Duration, check func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var reason error
	for start := time.Now(); ; {
		err := check(ctx)
		if err == nil {
			return nil
		}
		if reason == nil || ctx.Err() == nil { // an interrupted check does not say what is missing
			reason = err
		}
		if Sleep(ctx, interval) != nil {
			return fmt.Errorf("gave up after %s: %w", time.Since(start).Round(time.Second), reason)
		}
	}
}

// ForEach calls do for each index in [0, n) from several goroutines. It stops at the first error.
func ForEach(ctx context.Context, n, goroutines int, do func(ctx context.Context, i int) error) error {
	group, ctx := errgroup.WithContext(ctx)
	var started atomic.Int64
	for range goroutines {
		group.Go(func() error {
			for i := int(started.Add(1)) - 1; i < n; i = int(started.Add(1)) - 1 {
				if err := do(ctx, i); err != nil {
					return err
				}
			}
			return nil
		})
	}
	return group.Wait()
}

func readAll(counters []Counter) (values []float64, err error) {
	values = make([]float64, len(counters))
	for i, read := range counters {
		values[i], err = read()
		if err != nil {
			return nil, err
		}
	}
	return values, nil
}
