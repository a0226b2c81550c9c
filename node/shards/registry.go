package shards

import (
	"maps"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// registry finds the copies of this node by their range, their shard or their span. It is safe for concurrent use.
type registry struct {
	host    *host
	newCopy func(*metapb.ShardCopy) *localCopy // called with host.mu held

	// host.mu guards the maps.
	copies map[base.RangeID]*localCopy // the copy of the shard that each range stands for now
	parts  map[partID]*localCopy       // all copies of partitioned shards, including outdated ones
	spans  map[string]*spans           // by the name of the group
	owners map[shardName]*localCopy    // the copies that have data in a storage (see claim)
}

// partID identifies a shard of a partitioned group. Its range stands for another shard after each split or merge.
type partID struct {
	id    base.RangeID
	shard shard.ID
}

// spans lists the parts of a partitioned group that the storage holds. host.mu guards it.
type spans struct {
	reshard.CopyTable
	changed chan struct{} // closed and replaced when a claim ends, or an outdated copy takes a step
	// unclaimed has the copies that the storage held without a claim when it was last asked. It is nil if unknown.
	unclaimed []*shard.Status
}

func newRegistry(h *host, newCopy func(*metapb.ShardCopy) *localCopy) *registry {
	return &registry{
		host:    h,
		newCopy: newCopy,
		copies:  make(map[base.RangeID]*localCopy),
		parts:   make(map[partID]*localCopy),
		spans:   make(map[string]*spans),
		owners:  make(map[shardName]*localCopy),
	}
}

// start lets copies take steps, unless the node has stopped already. It returns all copies of partitioned shards.
func (reg *registry) start() (parts []*localCopy) {
	reg.host.mu.Lock()
	defer reg.host.mu.Unlock()
	reg.host.running = reg.host.ctx.Err() == nil
	return slices.Collect(maps.Values(reg.parts))
}

// stop revokes the right of all copies to serve. Waking a copy has no effect afterwards.
func (reg *registry) stop() {
	reg.host.mu.Lock()
	defer reg.host.mu.Unlock()
	reg.host.running = false
	for _, c := range reg.copies {
		c.mu.Lock() // no backupRunner starts afterwards
		c.setServing(nil)
		c.mu.Unlock()
	}
}

// len returns the number of copies, without the outdated ones.
func (reg *registry) len() int {
	reg.host.mu.Lock()
	defer reg.host.mu.Unlock()
	return len(reg.copies)
}

// find returns the copy of the shard that a range stands for now, or nil.
func (reg *registry) find(id base.RangeID) *localCopy {
	reg.host.mu.Lock()
	defer reg.host.mu.Unlock()
	return reg.copies[id]
}

// servingCopy returns the local copy of the shard that d describes if that copy leads, and otherwise nil.
func (reg *registry) servingCopy(d *metapb.RangeDescriptor) *localCopy {
	c := reg.find(base.RangeID(d.RangeId))
	if c == nil || uint32(c.shard) != desc.ShardNumber(d) || c.serving.Load() == nil {
		return nil
	}
	return c
}

// owner returns the copy that has claimed a shard, or nil.
func (reg *registry) owner(n shardName) *localCopy {
	reg.host.mu.Lock()
	defer reg.host.mu.Unlock()
	return reg.owners[n]
}

// all returns the present copy of each range.
func (reg *registry) all() []*localCopy {
	reg.host.mu.Lock()
	defer reg.host.mu.Unlock()
	return slices.Collect(maps.Values(reg.copies))
}

// ofGroup returns the copies of a group.
func (reg *registry) ofGroup(g *localGroup) []*localCopy {
	return slices.DeleteFunc(reg.all(), func(c *localCopy) bool { return c.group != g })
}

// latestStatus returns the latest status of the present copy of a range, or the zero value if there is no copy.
func (reg *registry) latestStatus(id base.RangeID) shard.Status {
	c := reg.find(id)
	if c == nil {
		return shard.Status{}
	}
	return c.latestStatus()
}

// add returns the copy that a claim describes, and creates it if necessary. It does not store the claim.
func (reg *registry) add(r *metapb.ShardCopy) *localCopy {
	reg.host.mu.Lock()
	defer reg.host.mu.Unlock()
	return reg.addLocked(r)
}

func (reg *registry) addLocked(r *metapb.ShardCopy) *localCopy {
	id := base.RangeID(r.RangeId)
	if r.KeyspaceId == 0 { // a shard of a modulo group
		if reg.copies[id] == nil {
			reg.copies[id] = reg.newCopy(r)
		}
		return reg.copies[id]
	}
	part := partID{id, shard.ID(r.Shard)}
	if reg.parts[part] == nil {
		reg.parts[part] = reg.newCopy(r)
	}
	return reg.parts[part]
}

// addCurrent is add for the partitioned shard that a range stands for now. It also returns the copy that the range had
// before, which may be nil or the same one. Both results are nil if a later shard has replaced that of r.
func (reg *registry) addCurrent(r *metapb.ShardCopy) (current, former *localCopy) {
	reg.host.mu.Lock()
	defer reg.host.mu.Unlock()
	former = reg.copies[base.RangeID(r.RangeId)]
	if former != nil && former.shard != shard.ID(r.Shard) && r.Generation < former.part.Generation {
		return nil, nil
	}
	current = reg.addLocked(r)
	assert.Debug(current.isPartitioned() && current.shard == shard.ID(r.Shard),
		"a range gets the copy of another shard")
	reg.copies[current.id] = current
	return current, former
}

// spansChanged returns spans.changed of a group.
func (reg *registry) spansChanged(group string) <-chan struct{} {
	reg.host.mu.Lock()
	defer reg.host.mu.Unlock()
	return reg.spansOf(group).changed
}

// broadcast closes the channel that spansChanged has returned for a group.
func (reg *registry) broadcast(group string) {
	reg.host.mu.Lock()
	defer reg.host.mu.Unlock()
	reg.spansOf(group).broadcast()
}

// mayHaveUnclaimed reports whether an unclaimed copy of a group satisfies match, or those copies are unknown.
func (reg *registry) mayHaveUnclaimed(group string, match func(*shard.Status) bool) bool {
	reg.host.mu.Lock()
	defer reg.host.mu.Unlock()
	unclaimed := reg.spansOf(group).unclaimed
	return unclaimed == nil || slices.ContainsFunc(unclaimed, match)
}

// recordUnclaimed takes the status of all copies in a group's storage. It remembers and returns the unclaimed ones.
func (reg *registry) recordUnclaimed(group string, all []shard.Status) []*shard.Status {
	reg.host.mu.Lock()
	defer reg.host.mu.Unlock()
	unclaimed := []*shard.Status{}
	for i := range all {
		if st := &all[i]; !st.Held.Missing && reg.owners[shardName{group, st.ID}] == nil {
			unclaimed = append(unclaimed, st)
		}
	}
	reg.spansOf(group).unclaimed = unclaimed
	return unclaimed
}

// spansOf returns the spans of a group. host.mu is held.
func (reg *registry) spansOf(group string) *spans {
	if reg.spans[group] == nil {
		reg.spans[group] = &spans{changed: make(chan struct{})}
	}
	return reg.spans[group]
}

// forgetUnclaimed makes checkUnclaimed ask the storage again, which may have restarted with other data.
func (reg *registry) forgetUnclaimed(g *localGroup) {
	reg.host.mu.Lock()
	defer reg.host.mu.Unlock()
	reg.spansOf(g.Name).unclaimed = nil
}

func (p *spans) broadcast() {
	close(p.changed)
	p.changed = make(chan struct{})
}
