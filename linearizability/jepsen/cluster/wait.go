package cluster

import (
	"context"
	"time"
)

// ChoreTimeout limits one run of a chore.
const ChoreTimeout = 10 * time.Minute

// PauseRefused is the pause of a client after a refused request. It avoids a busy loop.
const PauseRefused = 10 * time.Millisecond

// LeaseTime is longer than a primary's lease. For this long, a write may still succeed at a primary that has lost its
// Cairn node.
const LeaseTime = 600 * time.Millisecond

// ChangeTimeout limits a change of a range. A merge may have to move replicas first.
const ChangeTimeout = 10 * time.Second

// Sleep waits for d. It returns false if ctx ends first.
func Sleep(ctx context.Context, d time.Duration) bool {
	return SleepUnlessStopped(ctx, nil /* stop */, d)
}

// SleepUnlessStopped is like Sleep, but also returns false as soon as stop is closed.
func SleepUnlessStopped(ctx context.Context, stop <-chan struct{}, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return true
	case <-ctx.Done():
	case <-stop:
	}
	return false
}

// Eventually calls try until it succeeds or limit ends, and returns its last error.
func Eventually(limit context.Context, try func(context.Context) error) error {
	err := try(limit)
	for err != nil && Sleep(limit, PollInterval) {
		// If the deadline interrupted the call, keep the previous error, which is more informative.
		if latest := try(limit); latest == nil || limit.Err() == nil {
			err = latest
		}
	}
	return err
}
