package shards

import (
	"context"
	"math"
	"time"

	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/stall"
)

// drain prepares copies for the stop of their node or storage. It hands over the shards that they lead, as far as other
// copies can take over, and then takes them out of their in-sync sets. It calls copies again for each round.
// It tries a copy that has refused to take over only once.
func drain(ctx context.Context, copies func() []*localCopy) {
	for began := time.Now(); ctx.Err() == nil; {
		inProgress := false
		for _, c := range copies() {
			inProgress = c.handOver.start(ctx, began, nil /* filter */) || inProgress
		}
		if !inProgress {
			leaveSets(ctx, agentwire.ConvertAll(copies(), func(c *localCopy) *inSyncSet { return &c.inSync }))
			return
		}
		select {
		case <-time.After(handOverPoll):
		case <-ctx.Done():
		}
	}
}

// drainUnlessStalled is like drain, but gives up when the hand-overs have made no progress for limit. A fixed limit
// would turn the stop of a large database into a failover, which can lose asynchronous writes.
func drainUnlessStalled(ctx context.Context, limit time.Duration, copies func() []*localCopy) {
	p := drainProgress{fewestLeaders: math.MaxInt, firstPreparations: map[*localCopy]time.Time{}}
	p.advances(copies())
	ctx, cancel := stall.WithTimeout(ctx, limit, func(context.Context) bool { return p.advances(copies()) })
	defer cancel()
	drain(ctx, copies)
}

// drainProgress recognizes the progress of a drain. Each shard can contribute only a finite amount, so a storage that
// fails again and again does not delay the stop.
type drainProgress struct {
	fewestLeaders     int                      // that any call of advances has counted
	firstPreparations map[*localCopy]time.Time // the start of the first call of PrepareYield that advances has seen
}

// advances reports whether fewer copies lead than ever before, or a storage is still busy with the first preparation
// of a shard. That call ends if it makes no progress itself (see prepareTimeout).
func (p *drainProgress) advances(copies []*localCopy) bool {
	leaders, isPreparing := 0, false
	for _, c := range copies {
		if c.descriptor().GetShardLeader().GetNodeId() == uint64(c.host.node) {
			leaders++
		}
		c.mu.Lock()
		since := c.handOver.preparingSince
		c.mu.Unlock()
		if first, ok := p.firstPreparations[c]; !since.IsZero() && (!ok || first.Equal(since)) {
			p.firstPreparations[c] = since
			isPreparing = true
		}
	}
	hasFewerLeaders := leaders < p.fewestLeaders
	p.fewestLeaders = min(p.fewestLeaders, leaders)
	return hasFewerLeaders || isPreparing
}
