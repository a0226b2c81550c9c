package shards

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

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

// overlapping returns the claims of other shards that overlap a copy.
func (s *Shards) overlapping(c *localCopy) []*metapb.ShardCopy {
	if !c.isPartitioned() {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.spansOf(c.groupName).Overlapping(c.part)
}

// copiesInSpan returns the copies that overlap c, whether they are claimed or not.
func (s *Shards) copiesInSpan(c *localCopy) (out []*localCopy) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, other := range s.parts {
		if other.part.KeyspaceId == c.part.KeyspaceId && other.span.Overlaps(c.span) {
			out = append(out, other)
		}
	}
	return out
}

// markUnclaimed tells checkUnclaimed about a copy that is kept although its claim is about to end.
func (s *Shards) markUnclaimed(c *localCopy) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if p := s.spansOf(c.groupName); p.unclaimed != nil {
		p.unclaimed = append(p.unclaimed, &shard.Status{ID: c.shard, Span: c.span})
	}
}
