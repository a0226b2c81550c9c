package shards

import (
	"context"
	"errors"

	"github.com/cairndb/cairn/api/eventpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/leadership"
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

var (
	errNoStorage = errors.New("this node has no storage for the shard group")
	errClaimed   = errors.New("the storage still holds this shard of a dropped group with the same name")
)

func (s *Shards) loadClaims() error {
	records, err := s.store.ShardCopies()
	for _, r := range records {
		c := s.add(base.RangeID(r.RangeId), shardName{r.Group, shard.ID(r.Shard)})
		c.record, s.owners[c.shardName] = r, c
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
	if c.record != nil && c.record.ReplicaId == replica {
		return nil
	}
	s.mu.Lock()
	if s.owners[c.shardName] == nil {
		s.owners[c.shardName] = c
	}
	s.mu.Unlock()
	if s.owner(c.shardName) != c {
		return errClaimed
	}
	record := &metapb.ShardCopy{RangeId: uint64(c.id), Group: c.groupName, Shard: uint32(c.shard), ReplicaId: replica}
	record.Lineage, record.Replacement = c.record.GetLineage(), c.record.GetReplacement()
	if !c.group.IsDataless() { // without data, a restart leaves nothing to claim
		if err := s.store.SetShardCopy(c.id, record); err != nil {
			return err
		}
	}
	c.record = record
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
// the next start with a storage deletes the data.
func (s *Shards) drop(ctx context.Context, c *localCopy) error {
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
		if err := c.group.Storage.Drop(ctx, c.shard); err != nil {
			return err
		}
		if err := s.store.SetShardCopy(c.id, nil); err != nil {
			return err
		}
		c.record = nil
		s.recordEvent(c.shardName, &eventpb.Event{
			Kind:    eventpb.Kind_KIND_COPY_DELETED,
			Message: "the shard has moved, or its group was dropped",
		})
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	c.mu.Lock()
	defer c.mu.Unlock()
	s.bytes.Add(-c.status.Bytes)
	c.removed, c.started, c.core, c.status, c.failures = false, false, leadership.Copy{}, shard.Status{}, failures{}
	if s.owners[c.shardName] == c {
		delete(s.owners, c.shardName)
	}
	if _, replaced := s.store.State(c.id); !replaced {
		delete(s.copies, c.id)
		c.retired = true
	}
	return nil
}
