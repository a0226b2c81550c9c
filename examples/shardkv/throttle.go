package shardkv

import (
	"context"
	"sync"
	"time"

	"github.com/cairndb/cairn/shard"
)

// throttle implements shard.Throttler.
type throttle struct {
	mu   sync.Mutex
	rate int64     // bytes per second
	next time.Time // when the next part of a snapshot may be sent
}

// LimitCopying sets the rate at which snapshots for new copies are sent.
func (t *throttle) LimitCopying(_ context.Context, rates shard.CopyRates) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if wait := time.Until(t.next); wait > 0 { // the last part is paid for at the new rate
		t.next = time.Now().Add(time.Duration(float64(wait) * float64(t.rate) / float64(rates.Send)))
	}
	t.rate = rates.Send
	return nil
}

// awaitRateLimit waits until the rate limit allows the given number of bytes, or ctx ends.
func (t *throttle) awaitRateLimit(ctx context.Context, bytes int) {
	for admitted := false; !admitted && ctx.Err() == nil; {
		t.mu.Lock()
		wait := time.Until(t.next)
		if wait <= 0 {
			admitted, t.next = true, time.Now().Add(time.Duration(bytes)*time.Second/time.Duration(t.rate))
		}
		t.mu.Unlock()
		sleep(ctx, min(wait, retryPause)) // the rate may rise
	}
}

func sleep(ctx context.Context, d time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	<-ctx.Done()
}
