package shards

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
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

const replicaRemoved = "the shard has moved, or its group was dropped"

var (
	errNoStorage = errors.New("this node has no storage for the shard group")
	errClaimed   = errors.New("the storage still holds this shard of a dropped group with the same name")
	errOutdated  = errors.New("the shard has split, merged or moved")
)

func (s *Shards) loadClaims() error {
	records, err := s.store.ShardCopies()
	for _, r := range records {
		c := s.add(r)
		c.record, s.owners[c.shardName] = r, c
		if c.isPartitioned() {
			c.slot.Store(r.Slot)
			s.spansOf(r.Group).Put(r)
		}
	}
	return err
}

// owner returns the copy that has claimed a shard, or nil.
func (s *Shards) owner(n shardName) *localCopy {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.owners[n]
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

// reserve makes a copy the owner of its shard in memory, and returns the claim to store. c.recordLock is held.
func (s *Shards) reserve(c *localCopy, replica, generation uint64) (*metapb.ShardCopy, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	owner, table := s.owners[c.shardName], s.spansOf(c.groupName)
	switch {
	case owner != c && (owner != nil || s.hasPredecessor(c)):
		return nil, errClaimed
	case c.isPartitioned() && s.parts[partID{c.id, c.shard}] != c:
		return nil, errOutdated
	}
	s.owners[c.shardName] = c
	r := &metapb.ShardCopy{RangeId: uint64(c.id), Group: c.groupName, Shard: uint32(c.shard), ReplicaId: replica}
	r.Lineage, r.Replacement = c.record.GetLineage(), c.record.GetReplacement()
	r.Recovery = c.record.GetRecovery()
	if c.isPartitioned() {
		if owner == nil {
			c.slot.Store(table.FreeSlot())
		}
		r.KeyspaceId, r.Start, r.End = c.part.KeyspaceId, c.part.Start, c.part.End
		r.Generation, r.Slot = generation, c.slot.Load()
		table.Put(r)
	}
	return r, nil
}

// hasPredecessor reports whether the storage still holds any shard of a dropped group with the same name, and one of
// the two groups is partitioned. Their keys and slots could then collide, whatever the IDs. s.mu is held.
func (s *Shards) hasPredecessor(c *localCopy) bool {
	if ks := s.spansOf(c.groupName).Keyspace(); ks != 0 || !c.isPartitioned() {
		return ks != c.part.GetKeyspaceId()
	}
	for n := range s.owners {
		if n.groupName == c.groupName {
			return true
		}
	}
	return false
}

// storesClaim reports whether a copy's claim must survive a restart. Without data there is nothing to claim, except
// the slot of an agent, which may outlive the node.
func (c *localCopy) storesClaim() bool {
	return !c.group.IsDataless() || c.isPartitioned() && c.group.Socket != ""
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

// unreserve reverses reserve.
func (s *Shards) unreserve(c *localCopy) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.owners[c.shardName] != c {
		return
	}
	delete(s.owners, c.shardName)
	if c.isPartitioned() {
		table := s.spansOf(c.groupName)
		table.Remove(c.part)
		table.broadcast()
	}
}

// retire forgets a copy that has no data any more, or resets it if its shard has a new replica. c.recordLock is held.
func (s *Shards) retire(c *localCopy) {
	s.unreserve(c)
	s.mu.Lock()
	defer s.mu.Unlock()
	c.mu.Lock()
	defer c.mu.Unlock()
	s.bytes.Add(-c.status.Bytes)
	c.removed, c.started, c.core, c.status, c.failures = false, false, leadership.Copy{}, shard.Status{}, failures{}
	if s.copies[c.id] == c {
		if _, replaced := s.store.State(c.id); replaced {
			return
		}
		delete(s.copies, c.id)
	}
	delete(s.parts, partID{c.id, c.shard})
	c.retired = true
}
