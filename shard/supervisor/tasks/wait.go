package tasks

import (
	"context"
	"errors"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Pacer spaces out attempts that burden the healthy copies, such as clones and restarts. The zero value allows an
// attempt at once.
type Pacer struct {
	pause time.Duration
	until time.Time
}

// IsWaiting reports whether the present pause still lasts.
func (p *Pacer) IsWaiting() bool { return time.Now().Before(p.until) }

// WaitBriefly starts the shortest pause, without any effect on the length of later ones.
func (p *Pacer) WaitBriefly() { p.until = time.Now().Add(minBackoff) }

// Extend starts the next pause, which is twice as long as the previous one, and returns its length.
func (p *Pacer) Extend() time.Duration {
	p.pause = NextPause(p.pause, minBackoff, maxBackoff)
	p.until = time.Now().Add(p.pause)
	return p.pause
}

// NextPause returns twice the previous pause, but at least shortest and at most longest.
func NextPause(previous, shortest, longest time.Duration) time.Duration {
	return base.Backoff{Min: shortest, Max: longest}.Next(previous)
}

// Poll calls f until it returns true or an error, or until ctx ends. The pauses grow from 2 ms to Tick.
func Poll(ctx context.Context, f func() (bool, error)) error {
	for start := time.Now(); ; {
		if done, err := f(); done || err != nil {
			return err
		}
		if err := Wait(ctx, PollInterval(start)); err != nil {
			return err
		}
	}
}

// PollInterval returns the pause before the next look at something that has been awaited since start.
func PollInterval(start time.Time) time.Duration {
	return min(max(time.Since(start)/10, pollMin), Tick)
}

// Aligned returns the pause before the next run of a periodic task. The tasks of an agent that use it wake up together,
// which costs an idle machine far less than separate wake-ups. The pause is between a half and one and a half
// intervals, and a task that takes less than half an interval runs exactly once per interval.
func Aligned(interval time.Duration) time.Duration {
	now := time.Now()
	return now.Add(interval + interval/2).Truncate(interval).Sub(now)
}

// UntilMultiple is like Aligned for a task that must never pause for longer than its interval.
func UntilMultiple(interval time.Duration) time.Duration {
	now := time.Now()
	return now.Add(interval).Truncate(interval).Sub(now)
}

// Wait returns after a duration, or with the error of ctx when that ends.
func Wait(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err()
}

// RunWatched runs work, and calls check after each interval. If check fails, RunWatched cancels the work and waits for
// it to return.
func RunWatched(ctx context.Context, every time.Duration, check func() error, work func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- work(ctx) }()
	for {
		select {
		case err := <-done:
			return err
		case <-time.After(every):
		}
		if err := check(); err != nil {
			cancel()
			return errors.Join(err, <-done)
		}
	}
}
