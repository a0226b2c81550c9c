package shards

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// A claim is a record in the node's store which says that the data of a shard belongs to a range. A range claims its
// shard before its first call of the storage, and releases the claim after the storage has deleted the data. This gives
// three guarantees:
//
//   - Data is deleted only if a replica of this store has used it and was removed, even if the node restarts between
//     the removal and the deletion. A call of Fence counts as use, even if the data existed before the group did.
//     Unclaimed data is reported and kept.
//   - A group that is created again under the same name never sees the data of its predecessor.
//   - If the storage lacks a copy that it once had, the node knows that the copy is lost and not new.
//
// In a partitioned group, a claim also has the shard's span and the copy's slot: see meta/shards/reshard.

// withRecord calls f with c.recordLock held.
func (c *localCopy) withRecord(ctx context.Context, f func() error) error {
	if err := c.recordLock.Acquire(ctx, 1); err != nil {
		return err
	}
	defer c.recordLock.Release(1)
	return f()
}

// withRecords calls f with the recordLock of all copies. Sources come before results, and each in key order.
func withRecords(ctx context.Context, copies []*localCopy, f func() error) error {
	if len(copies) == 0 {
		return f()
	}
	return copies[0].withRecord(ctx, func() error { return withRecords(ctx, copies[1:], f) })
}

// claim stores the claim of a range. replica is the ID of the replica that has a copy, or 0 if there is no copy yet.
// c.recordLock is held.
func (s *Shards) claim(c *localCopy, replica uint64) error {
	if c.group == nil {
		return errNoStorage
	}
	var generation uint64
	if c.isPartitioned() {
		view := s.viewOf(c)
		if view == nil {
			return errOutdated
		}
		if others := s.overlapping(c); len(others) > 0 {
			return overlapError(others[0])
		}
		generation = view.Descriptor.Generation
	}
	if c.record != nil && c.record.ReplicaId == replica {
		return nil
	}
	record, err := s.reserve(c, replica, generation)
	if err == nil && c.storesClaim() {
		err = s.store.SetShardCopies(record)
	}
	if err == nil {
		c.record = record
	}
	return err
}

// claimResults stores the claims of the results of a cut, which overlap those of its sources. The recordLock of each
// result is held.
func (s *Shards) claimResults(results []*localCopy, replica, generation uint64) (err error) {
	if !slices.ContainsFunc(results, func(c *localCopy) bool { return c.record == nil }) {
		return nil
	}
	records := make([]*metapb.ShardCopy, len(results))
	for i, c := range results {
		records[i], err = s.reserve(c, replica, generation)
		if err != nil {
			return err
		}
	}
	if err := s.store.SetShardCopies(records...); err != nil {
		return err
	}
	for i, c := range results {
		c.record = records[i]
	}
	return nil
}

// storesClaim reports whether a copy's claim must survive a restart. Without data there is nothing to claim, except
// the slot of an agent, which may outlive the node.
func (c *localCopy) storesClaim() bool {
	return !c.group.IsDataless() || c.isPartitioned() && c.group.Socket != ""
}

// updateClaim claims the shard if necessary, and changes the claim durably. c.recordLock is held.
func (s *Shards) updateClaim(c *localCopy, change func(*metapb.ShardCopy)) error {
	if err := s.claim(c, c.record.GetReplicaId()); err != nil {
		return err
	}
	return s.rewriteClaim(c, change)
}

// rewriteClaim durably changes an existing claim, but not its generation or slot. c.recordLock is held.
func (s *Shards) rewriteClaim(c *localCopy, change func(*metapb.ShardCopy)) error {
	next := proto.CloneOf(c.record)
	change(next)
	if proto.Equal(next, c.record) {
		return nil
	}
	if err := s.store.SetShardCopies(next); err != nil {
		return err
	}
	c.record = next
	return nil
}

// markMayAck records that the copy of a replica may acknowledge writes from now on, and reports whether it may already
// have acknowledged some.
func (s *Shards) markMayAck(ctx context.Context, c *localCopy, replica base.ReplicaID) (hadCopy bool, err error) {
	if err := c.recordLock.Acquire(ctx, 1); err != nil {
		return false, err
	}
	defer c.recordLock.Release(1)
	if c.record.GetReplicaId() != uint64(replica) {
		c.updateUnlessRestarted(func() { c.creating = true })
	}
	return c.mayHaveAcked(replica), s.claim(c, uint64(replica))
}

// mayHaveAcked reports whether the copy of a replica may have acknowledged writes. If such a copy is missing, it was
// lost. c.recordLock is held.
func (c *localCopy) mayHaveAcked(replica base.ReplicaID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.record.GetReplicaId() == uint64(replica) && !c.creating
}

// markRecovered records that the storage has led or followed since the shard's latest recovery. From then on, the
// storage is responsible for the superseded data, so a later move deletes the copy as usual.
func (s *Shards) markRecovered(ctx context.Context, c *localCopy, d *metapb.RangeDescriptor) error {
	if d.Recovery == 0 || !c.storesClaim() {
		return nil
	}
	return c.withRecord(ctx, func() error {
		if c.record == nil { // a cut has released the claim
			return nil
		}
		return s.rewriteClaim(c, func(claim *metapb.ShardCopy) { claim.Recovery = d.Recovery })
	})
}

// hasSwitched reports whether the storage is known to have switched to a lineage.
func (c *localCopy) hasSwitched(ctx context.Context, l *metapb.ShardLineage) bool {
	if c.recordLock.Acquire(ctx, 1) != nil {
		return false
	}
	defer c.recordLock.Release(1)
	return c.record.GetLineage() == l.Id
}

// release deletes a claim, and wakes the copies that it has held up. c.recordLock is held.
func (s *Shards) release(c *localCopy, sync bool) error {
	if err := s.store.DeleteShardCopy(c.record, sync); err != nil {
		return err
	}
	c.record = nil
	s.unreserve(c)
	if c.isPartitioned() {
		for _, other := range s.copiesInSpan(c) {
			s.wake(other)
		}
	}
	return nil
}
