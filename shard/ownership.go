package shard

import (
	"context"
	"sync/atomic"
	"time"
)

// Ownership is the right of this process to act on one shard. Its methods are safe for concurrent use.
type Ownership struct {
	ID ID
	// Epoch is the fencing token: each owner of the shard has a higher one than all before it. A process can be paused
	// between a check of Held and the next instruction. So send Epoch with each write to another system, and let that
	// system refuse a token below the highest that it has seen for the shard.
	Epoch Epoch
	// Span is the keys of the shard, or their hashes, if the group is partitioned. Each owner of a key has a higher
	// Epoch than all before it, also across splits and merges.
	Span Span

	ctx      context.Context
	hasLease func() bool
	load     *atomic.Uint64
}

// Held reports whether this process is the shard's only owner now. It reads a clock and sends no message. If the
// process is cut off or paused only briefly, Held becomes true again. It stays false once the function's context has
// ended.
func (o Ownership) Held() bool { return o.ctx.Err() == nil && o.hasLease() }

// Wait returns nil as soon as Held is true. It returns an error if ctx or the ownership has ended. Call it before each
// piece of work.
func (o Ownership) Wait(ctx context.Context) error {
	for pause := time.Millisecond; ctx.Err() == nil && !o.Held(); pause = min(2*pause, watchInterval) {
		select {
		case <-time.After(pause):
		case <-ctx.Done():
		case <-o.ctx.Done():
			return o.ctx.Err()
		}
	}
	return ctx.Err()
}

// AddLoad reports n units of work on the shard, such as requests or milliseconds of CPU time. Cairn evens out the units
// per second among the processes, as well as their numbers of shards.
func (o Ownership) AddLoad(n uint64) { o.load.Add(n) }
