package shards

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// registration is the entry of one copy in the registry. Through it, the copy becomes the owner of its shard, finds the
// copies that overlap it, and finally leaves the registry.
type registration struct {
	registry *registry
	copy     *localCopy // what the registry lists; only its copyState is used here
}

// isCurrent reports whether the copy's range stands for the copy's shard now.
func (e *registration) isCurrent() bool { return e.registry.find(e.copy.id) == e.copy }

// isOwner reports whether the copy has claimed its shard.
func (e *registration) isOwner() bool { return e.registry.owner(e.copy.shardName) == e.copy }

// restore is reserve for a claim that was stored before the node started. No other goroutine uses the registry yet.
func (e *registration) restore(r *metapb.ShardCopy) {
	c := e.copy
	e.registry.owners[c.shardName] = c
	if c.isPartitioned() {
		c.slot.Store(r.Slot)
		e.registry.spansOf(r.Group).Put(r)
	}
}

// reserve makes a copy the owner of its shard in memory, and returns the claim to store. old is the stored claim, or
// nil. The claim is locked.
func (e *registration) reserve(old *metapb.ShardCopy, replica, generation uint64) (*metapb.ShardCopy, error) {
	c := e.copy
	c.host.mu.Lock()
	defer c.host.mu.Unlock()
	owner, table := e.registry.owners[c.shardName], e.registry.spansOf(c.groupName)
	switch {
	case owner != c && (owner != nil || e.hasPredecessor()):
		return nil, errClaimed
	case c.isPartitioned() && e.registry.parts[partID{c.id, c.shard}] != c:
		return nil, errOutdated
	}
	e.registry.owners[c.shardName] = c
	assert.Debug(old == nil || owner == c || c.group == nil, "a copy has a claim, but does not own its shard")
	r := &metapb.ShardCopy{RangeId: uint64(c.id), Group: c.groupName, Shard: uint32(c.shard), ReplicaId: replica}
	r.Lineage, r.Replacement, r.Completed = old.GetLineage(), old.GetReplacement(), old.GetCompleted()
	r.Recovery = old.GetRecovery()
	r.Stamp, r.RolledBack = old.GetStamp(), old.GetRolledBack()
	r.MemberId, r.MemberExists = old.GetMemberId(), old.GetMemberExists()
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
// the two groups is partitioned. Their keys and slots could then collide, whatever the IDs. host.mu is held.
func (e *registration) hasPredecessor() bool {
	c := e.copy
	if ks := e.registry.spansOf(c.groupName).Keyspace(); ks != 0 || !c.isPartitioned() {
		return ks != c.part.GetKeyspaceId()
	}
	for n := range e.registry.owners {
		if n.groupName == c.groupName {
			return true
		}
	}
	return false
}

// unreserve reverses reserve.
func (e *registration) unreserve() {
	c := e.copy
	c.host.mu.Lock()
	defer c.host.mu.Unlock()
	if e.registry.owners[c.shardName] != c {
		return
	}
	delete(e.registry.owners, c.shardName)
	if c.isPartitioned() {
		table := e.registry.spansOf(c.groupName)
		table.Remove(c.part)
		table.broadcast()
	}
}

// retire forgets a copy that has no data any more, or resets it if its shard has a new replica. The claim is locked.
func (e *registration) retire() {
	c := e.copy
	e.unreserve()
	c.host.mu.Lock()
	defer c.host.mu.Unlock()
	c.mu.Lock()
	defer c.mu.Unlock()
	assert.Debug(c.claim.record == nil || c.group == nil, "a copy is forgotten while the storage has its data")
	assert.Debug(e.registry.owners[c.shardName] != c, "a copy is forgotten while it owns its shard")
	c.host.bytes.Add(-c.status.Bytes)
	assert.Debug(c.host.bytes.Load() >= 0, "the total size of all copies is negative")
	c.removed, c.started = false, false
	c.core = leadership.Copy{}
	c.member.forget()
	c.status, c.hasStatus = shard.Status{}, false
	c.failures = failures{}
	if e.registry.copies[c.id] == c {
		if _, replaced := c.host.store.State(c.id); replaced {
			return
		}
		delete(e.registry.copies, c.id)
	}
	delete(e.registry.parts, partID{c.id, c.shard})
	c.retired = true
}

// overlapping returns the claims of other shards that overlap a copy.
func (e *registration) overlapping() []*metapb.ShardCopy {
	c := e.copy
	if !c.isPartitioned() {
		return nil
	}
	c.host.mu.Lock()
	defer c.host.mu.Unlock()
	return e.registry.spansOf(c.groupName).Overlapping(c.part)
}

// copiesInSpan returns the copies that overlap this one, whether they are claimed or not.
func (e *registration) copiesInSpan() (out []*localCopy) {
	c := e.copy
	c.host.mu.Lock()
	defer c.host.mu.Unlock()
	for _, other := range e.registry.parts {
		if other.part.KeyspaceId == c.part.KeyspaceId && other.span.Overlaps(c.span) {
			out = append(out, other)
		}
	}
	return out
}

// markUnclaimed tells checkUnclaimed about a copy that is kept although its claim is about to end.
func (e *registration) markUnclaimed() {
	c := e.copy
	c.host.mu.Lock()
	defer c.host.mu.Unlock()
	if p := e.registry.spansOf(c.groupName); p.unclaimed != nil {
		p.unclaimed = append(p.unclaimed, &shard.Status{ID: c.shard, Span: c.span})
	}
}
