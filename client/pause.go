package client

import (
	"context"
	"math/rand/v2"
	"time"
)

// withJitter adds a random part of up to half of d, so that the clients of a failed node do not retry in lockstep.
func withJitter(d time.Duration) time.Duration { return d + rand.N(d/2+1) }

// pause waits for withJitter(d). It returns early if ctx ends.
func pause(ctx context.Context, d time.Duration) {
	timer := time.NewTimer(withJitter(d))
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
}
