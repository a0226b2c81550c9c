package shards

import (
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/stall"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// drain prepares copies for the stop of their node or storage. It hands over the shards that they lead, and then takes
// them out of their in-sync sets. It gives up when it has made no progress for limit. Asynchronous shards that remain
// then get more time.
func drain(ctx context.Context, limit time.Duration, copies func() []*localCopy) {
	handOverAndLeave(ctx, limit, copies)
	if hasWaited := handOverAsync(ctx, copies()); hasWaited {
		handOverAndLeave(ctx, limit, copies) // the copies of a stopping storage may have got shards meanwhile
	}
	for _, c := range copies() {
		if err := c.checkStop(); err != nil {
			c.host.logger.Warn("stopping as ordered, although a failover can lose the latest writes", "reason", err)
		}
	}
}

func handOverAndLeave(ctx context.Context, limit time.Duration, copies func() []*localCopy) {
	ctx, cancel := withDrainTimeout(ctx, limit, copies)
	defer cancel()
	if handOverAll(ctx, copies) {
		leaveSets(ctx, agentwire.ConvertAll(copies(), func(c *localCopy) *inSyncSet { return &c.inSync }))
	}
}

// handOverAsync hands over the shards whose failover could lose writes, even to copies that lag. It gives up when it
// has made no progress for asyncDrainTimeout. It does not wait if no other copy could take over, because the operator
// may be stopping them all. For the same reason, it ignores a shard that comes back.
func handOverAsync(ctx context.Context, copies []*localCopy) (hasWaited bool) {
	ctx, cancel := withDrainTimeout(ctx, asyncDrainTimeout, func() []*localCopy { return copies })
	defer cancel()
	for atRisk := slices.Clone(copies); ctx.Err() == nil; hasWaited = true {
		atRisk = slices.DeleteFunc(atRisk, func(c *localCopy) bool { return c.checkStop() == nil })
		inProgress := false
		for _, c := range atRisk {
			inProgress = c.handOver.startDespiteLag(ctx) || inProgress
		}
		if !inProgress {
			break
		}
		select {
		case <-time.After(transferRetry):
		case <-ctx.Done():
		}
	}
	return hasWaited
}

// handOverAll hands over the shards that the copies lead, as far as other copies can take over. It calls copies again
// for each round, and tries a copy that has refused to take over only once. It returns false if ctx has ended first.
func handOverAll(ctx context.Context, copies func() []*localCopy) bool {
	for began := time.Now(); ctx.Err() == nil; {
		inProgress := false
		for _, c := range copies() {
			inProgress = c.handOver.start(ctx, began, nil /* filter */) || inProgress
		}
		if !inProgress {
			return true
		}
		select {
		case <-time.After(handOverPoll):
		case <-ctx.Done():
		}
	}
	return false
}

// withDrainTimeout returns a context that ends when the hand-overs of the copies have made no progress for limit. A
// fixed limit would turn the stop of a large database into a failover, which can lose asynchronous writes.
func withDrainTimeout(ctx context.Context, limit time.Duration, copies func() []*localCopy) (context.Context, func()) {
	p := drainProgress{fewestLeaders: math.MaxInt, firstPreparations: map[*localCopy]time.Time{}}
	p.advances(copies())
	return stall.WithTimeout(ctx, limit, func(context.Context) bool { return p.advances(copies()) })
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
		if c.isListedAsLeader() {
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

// checkStop implements Shards.CheckStop for one copy.
func (c *copyState) checkStop() error {
	view, err := c.loadView()
	if err != nil {
		return fmt.Errorf("it cannot read whether it leads the shard %s: %w", c.shardName, err)
	}
	if view == nil || view.Descriptor.GetShardLeader().GetNodeId() != uint64(c.host.node) {
		return nil
	}
	if leadership.MayLoseWritesInFailover(view.Descriptor) {
		return fmt.Errorf("it could not hand over the asynchronous shard %s, whose failover could lose writes",
			c.shardName)
	}
	return nil
}

// isListedAsLeader reports whether the descriptor names the copy's node as the shard's leader.
func (c *copyState) isListedAsLeader() bool {
	return c.descriptor().GetShardLeader().GetNodeId() == uint64(c.host.node)
}
