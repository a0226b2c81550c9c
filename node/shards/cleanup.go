package shards

import (
	"context"
	"errors"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/shard"
)

// outdated is the state of an outdated copy.
type outdated struct {
	step        reshard.ClaimStep         // the latest decision
	basis       []*metapb.RangeDescriptor // from which step was decided
	cutFailedAt time.Time                 // when the first failed Cut began
	cutErr      error                     // of the latest Cut
}

const replicaRemoved = "the shard has moved, or its group was dropped"

// drop deletes the data of a replica that was removed. If the node has no storage for the group, the claim remains, and
// the next start with a storage deletes the data. drop records an event unless reason is empty.
func (s *Shards) drop(ctx context.Context, c *localCopy, reason string) error {
	ctx, cancel := context.WithTimeout(ctx, longCallTimeout)
	defer cancel()
	if err := c.recordLock.Acquire(ctx, 1); err != nil {
		return err
	}
	defer c.recordLock.Release(1)
	if err := s.keepIfSuperseded(ctx, c); err != nil {
		return err
	}
	if c.record != nil && c.group != nil {
		c.flushLoans(ctx)
		if err := c.group.Storage.Drop(ctx, c.shard); err != nil {
			return err
		}
		if err := s.release(c, c.storesClaim()); err != nil {
			return err
		}
		if reason != "" {
			s.recordEvent(c.shardName, &clusterpb.Event{Kind: clusterpb.Kind_KIND_COPY_DELETED, Message: reason})
		}
	}
	s.retire(c)
	return nil
}

// keepIfSuperseded releases the claim on a removed copy without deleting its data, if a recovery has removed it. Such a
// copy may have writes that the recovered shard lacks. c.recordLock is held.
func (s *Shards) keepIfSuperseded(ctx context.Context, c *localCopy) error {
	if c.group == nil || c.record.GetReplicaId() == 0 {
		return nil
	}
	recoveries, err := s.knownRecoveries(c)
	if err != nil || recoveries <= max(c.record.Recovery, desc.RecoveriesBefore(base.ReplicaID(c.record.ReplicaId))) {
		return err
	}
	if err := c.require(shard.Recovery); errors.Is(err, errDetached) {
		return err
	} else if err != nil {
		return nil
	}
	// The copy must not replicate with the lost nodes if they return. A damaged copy may never answer Fence, and
	// waiting for it would keep the node from getting a new copy.
	epoch := leadership.Epoch(&metapb.RangeDescriptor{Recovery: recoveries}, 0 /* term */)
	if _, err := c.group.Storage.Fence(ctx, c.shard, shard.Epoch(epoch)); err != nil {
		s.cfg.Logger.Warn("cannot fence a copy from before a recovery", "shard", c.shardName, "error", err)
	}
	s.markUnclaimed(c)
	if err := s.release(c, true /* sync */); err != nil {
		return err
	}
	s.recordEvent(c.shardName, &clusterpb.Event{
		Kind:    clusterpb.Kind_KIND_COPY_UNKNOWN,
		Message: "the shard was recovered from another copy; this one is kept",
	})
	return nil
}

// knownRecoveries returns how often the shard of a removed copy has been recovered. The replica's tombstone shows that,
// unless the shard has split or merged since. Then the descriptors of its successors do.
func (s *Shards) knownRecoveries(c *localCopy) (recoveries uint64, _ error) {
	tombstone, err := s.store.Tombstone(c.id)
	if tombstone != store.MergedTombstone {
		recoveries = desc.RecoveriesBefore(tombstone)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.outdated != nil && c.outdated.step.Action == reshard.DropCopy {
		facts := reshard.ClaimFacts{Claim: c.record, Descriptors: c.outdated.basis}
		for _, d := range facts.Cover() {
			recoveries = max(recoveries, d.Recovery)
		}
	}
	return recoveries, err
}
