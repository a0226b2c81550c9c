package shardkv

import (
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
)

// throttle implements shard.Throttler.
type throttle struct {
	mu   sync.Mutex
	rate int64     // bytes per second
	next time.Time // when the next part of a snapshot may be transferred
}

// LimitCopying sets the rate at which snapshots for new copies are transferred.
func (t *throttle) LimitCopying(_ context.Context, bytesPerSecond int64) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if wait := time.Until(t.next); wait > 0 { // the last part is paid for at the new rate
		t.next = time.Now().Add(time.Duration(float64(wait) * float64(t.rate) / float64(bytesPerSecond)))
	}
	t.rate = bytesPerSecond
	return nil
}

// awaitRateLimit waits until the rate limit allows a part of a snapshot, or ctx ends.
func (t *throttle) awaitRateLimit(ctx context.Context, part *kvpb.SnapshotResponse) {
	for admitted := !part.Throttled; !admitted && ctx.Err() == nil; {
		t.mu.Lock()
		wait := time.Until(t.next)
		if wait <= 0 {
			admitted, t.next = true, time.Now().Add(time.Duration(proto.Size(part))*time.Second/time.Duration(t.rate))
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
