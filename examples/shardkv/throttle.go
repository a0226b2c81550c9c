package shardkv

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
)

// throttle implements shard.Throttler.
type throttle struct {
	mu      sync.Mutex
	samples []time.Duration
	rate    int64     // bytes per second
	next    time.Time // when the next part of a snapshot may be transferred
}

// Latency returns the 90th percentile of the request durations since the previous call.
func (t *throttle) Latency(context.Context) (p90 time.Duration, _ error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	slices.Sort(t.samples)
	if len(t.samples) > 0 {
		p90, t.samples = t.samples[len(t.samples)*9/10], t.samples[:0]
	}
	return p90, nil
}

// LimitCopying sets the rate at which snapshots for new copies are transferred. A rate of 0 pauses them.
func (t *throttle) LimitCopying(_ context.Context, bytesPerSecond int64) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.rate = bytesPerSecond
	return nil
}

func (t *throttle) recordLatency(start time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.samples) < maxSamples {
		t.samples = append(t.samples, time.Since(start))
	}
}

// awaitRateLimit waits until the rate limit allows a part of a snapshot, or ctx ends.
func (t *throttle) awaitRateLimit(ctx context.Context, part *kvpb.SnapshotResponse) {
	for admitted := !part.Throttled; !admitted && ctx.Err() == nil; {
		t.mu.Lock()
		wait := time.Until(t.next)
		if t.rate == 0 {
			wait = retryPause
		} else if wait <= 0 {
			admitted, t.next = true, time.Now().Add(time.Duration(proto.Size(part))*time.Second/time.Duration(t.rate))
		}
		t.mu.Unlock()
		sleep(ctx, wait)
	}
}

func sleep(ctx context.Context, d time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	<-ctx.Done()
}
