package shards

import (
	"maps"
	"slices"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// partID identifies a shard of a partitioned group. Its range stands for another shard after each split or merge.
type partID struct {
	id    base.RangeID
	shard shard.ID
}

// spans lists the parts of a partitioned group that the storage holds. Shards.mu guards it.
type spans struct {
	reshard.CopyTable
	changed chan struct{} // closed and replaced when a claim ends, or an outdated copy takes a step
	// unclaimed has the copies that the storage held without a claim when it was last asked. It is nil if unknown.
	unclaimed []*shard.Status
}

// findCopy returns the copy of the shard that a range stands for now, or nil.
func (s *Shards) findCopy(id base.RangeID) *localCopy {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.copies[id]
}

// servingCopy returns the local copy of the shard that d describes if that copy leads, and otherwise nil.
func (s *Shards) servingCopy(d *metapb.RangeDescriptor) *localCopy {
	c := s.findCopy(base.RangeID(d.RangeId))
	if c == nil || uint32(c.shard) != desc.ShardNumber(d) || c.serving.Load() == nil {
		return nil
	}
	return c
}

// owner returns the copy that has claimed a shard, or nil.
func (s *Shards) owner(n shardName) *localCopy {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.owners[n]
}

// allCopies returns the present copy of each range.
func (s *Shards) allCopies() []*localCopy {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.copies))
}

// copiesOfGroup returns the copies of a group.
func (s *Shards) copiesOfGroup(g *Group) []*localCopy {
	return slices.DeleteFunc(s.allCopies(), func(c *localCopy) bool { return c.group != g })
}

func (s *Shards) latestStatus(id base.RangeID) shard.Status {
	c := s.findCopy(id)
	if c == nil {
		return shard.Status{}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.status
}

// add returns the copy that a claim describes, and creates it if necessary. It does not store the claim.
func (s *Shards) add(r *metapb.ShardCopy) *localCopy {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.addLocked(r)
}

func (s *Shards) addLocked(r *metapb.ShardCopy) *localCopy {
	id, n, partitioned := base.RangeID(r.RangeId), shardName{r.Group, shard.ID(r.Shard)}, r.KeyspaceId != 0
	c := s.copies[id]
	if partitioned {
		c = s.parts[partID{id, n.shard}]
	}
	if c != nil {
		return c
	}
	c = &localCopy{id: id, shardName: n, woken: make(chan struct{}, 1), recordLock: semaphore.NewWeighted(1)}
	if i := slices.IndexFunc(s.cfg.Groups, func(g Group) bool { return g.Name == n.groupName }); i >= 0 {
		c.group = &s.cfg.Groups[i]
	}
	if partitioned {
		c.part, c.span, s.parts[partID{id, n.shard}] = r, agentwire.DecodeSpan(r), c
	} else {
		c.slot.Store(r.Shard)
		s.copies[id] = c
	}
	return c
}

// spansOf returns the spans of a group. s.mu is held.
func (s *Shards) spansOf(group string) *spans {
	if s.spans[group] == nil {
		s.spans[group] = &spans{changed: make(chan struct{})}
	}
	return s.spans[group]
}

// forgetUnclaimed makes checkUnclaimed ask the storage again, which may have restarted with other data.
func (s *Shards) forgetUnclaimed(g *Group) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.spansOf(g.Name).unclaimed = nil
}

func (p *spans) broadcast() {
	close(p.changed)
	p.changed = make(chan struct{})
}
