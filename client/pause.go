package client

import (
	"context"
	"math/rand/v2"
	"time"
)

// pause waits for d plus a random part of up to half of d, so that the clients of a failed node do not retry in
// lockstep. It returns early if ctx ends.
func pause(ctx context.Context, d time.Duration) {
	timer := time.NewTimer(d + rand.N(d/2+1))
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
}
