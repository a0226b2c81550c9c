package route

import (
	"bytes"
	"cmp"
	"container/list"
	"fmt"

	"github.com/tidwall/btree"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Cache holds the newest known descriptors, ordered by keyspace and key. They never overlap. A full cache evicts the
// least recently used descriptor. It is not safe for concurrent use, not even Find, which updates the order of use.
type Cache struct {
	limit   int
	byStart *btree.BTreeG[*metapb.RangeDescriptor] // they do not overlap, so the order by end is the same
	byID    map[base.RangeID]*list.Element         // elements of byUse
	byUse   *list.List                             // descriptors, most recently used first
	// suspect has the cached ranges that seem to have no leader, each with the time of its mark. See MarkSuspect.
	suspect map[base.RangeID]base.Instant
}

// NewCache returns an empty cache of at most limit descriptors.
func NewCache(limit int) *Cache {
	assert.That(limit > 0, "a cache of %d descriptors", limit)
	return &Cache{
		limit:   limit,
		byID:    make(map[base.RangeID]*list.Element),
		byUse:   list.New(),
		suspect: make(map[base.RangeID]base.Instant),
		byStart: btree.NewBTreeGOptions(lessByStart, btree.Options{NoLocks: true}),
	}
}

func lessByStart(a, b *metapb.RangeDescriptor) bool {
	return cmp.Or(cmp.Compare(a.KeyspaceId, b.KeyspaceId), bytes.Compare(a.Start, b.Start)) < 0
}

// Len returns the number of cached descriptors.
func (c *Cache) Len() int { return len(c.byID) }

// Find returns the cached descriptor of the range that contains key, or nil. It may be stale.
func (c *Cache) Find(ks base.KeyspaceID, key []byte) (found *metapb.RangeDescriptor) {
	c.byStart.Descend(pivot(ks, key), func(d *metapb.RangeDescriptor) bool {
		if desc.Contains(d, ks, key) {
			found = d
			c.byUse.MoveToFront(c.byID[base.RangeID(d.RangeId)])
		}
		return false
	})
	return found
}

// pivot returns the search key for a range that starts at key.
func pivot(ks base.KeyspaceID, key []byte) *metapb.RangeDescriptor {
	return &metapb.RangeDescriptor{KeyspaceId: uint64(ks), Start: key}
}

// ByID returns the cached descriptor of a range, or nil.
func (c *Cache) ByID(id base.RangeID) *metapb.RangeDescriptor {
	if e := c.byID[id]; e != nil {
		return e.Value.(*metapb.RangeDescriptor)
	}
	return nil
}

// Put adds a descriptor, replacing the cached descriptors that overlap d or have its ID. It does nothing and returns
// false if d is invalid, or if any of those descriptors has a generation at or above d's. The caller must not modify d
// afterwards.
func (c *Cache) Put(d *metapb.RangeDescriptor) bool {
	if desc.Validate(d) != nil {
		return false
	}
	displaced := c.overlapping(d)
	if same := c.ByID(base.RangeID(d.RangeId)); same != nil && !desc.Overlap(same, d) {
		displaced = append(displaced, same)
	}
	for _, e := range displaced {
		if e.Generation >= d.Generation {
			return false
		}
	}
	for _, e := range displaced {
		c.remove(e)
	}
	if c.Len() >= c.limit {
		c.remove(c.byUse.Back().Value.(*metapb.RangeDescriptor))
	}
	c.byStart.Set(d)
	c.byID[base.RangeID(d.RangeId)] = c.byUse.PushFront(d)
	if assert.Expensive {
		c.checkInvariants()
	}
	return true
}

// Drop removes the cached descriptor of d's range, unless it is newer than d.
func (c *Cache) Drop(d *metapb.RangeDescriptor) {
	if held := c.ByID(base.RangeID(d.GetRangeId())); held != nil && held.Generation <= d.Generation {
		c.remove(held)
	}
}

// Moved updates the cache after a range rejected a request. used is the cached descriptor by which the request was
// routed. Moved drops it, and adds the descriptors from the response. It skips a descriptor of the same range unless it
// is newer than used: the responder has lost its replica and knows nothing better, so the next lookup must read the
// index.
func (c *Cache) Moved(used *metapb.RangeDescriptor, known []*metapb.RangeDescriptor) {
	c.Drop(used)
	for _, d := range known {
		if d.GetRangeId() != used.GetRangeId() || d.GetGeneration() > used.GetGeneration() {
			c.Put(d)
		}
	}
}

// WithNeighbors returns the descriptors of a rejection, together with the cached right neighbours of their ranges. If
// the range was split, the key is in the neighbour, and the sender need not read the index, which may lag behind.
// WithNeighbors does not add the cached descriptor of the rejecting range itself: it may be older, and still contain
// the key.
func (c *Cache) WithNeighbors(refusal []*metapb.RangeDescriptor) []*metapb.RangeDescriptor {
	out := refusal
	for _, d := range refusal {
		if len(d.GetEnd()) == 0 {
			continue
		}
		if next := c.Find(base.KeyspaceID(d.KeyspaceId), d.End); next != nil && next.RangeId != d.RangeId {
			out = append(out[:len(out):len(out)], next)
		}
	}
	return out
}

// MarkSuspect marks the cached descriptor d as suspect, because a node that it lists knows no leader of the range
// (Try.Suspect). It reports true if d has been suspect for longer than an election takes. Then d may be stale, and the
// caller should look for a newer one (NewRefresh). The cache keeps d meanwhile, because the election may just be slow.
// MarkSuspect returns true at most once per RefreshAfter for all callers, so requests that wait for the same leader do
// not overload the index.
func (c *Cache) MarkSuspect(d *metapb.RangeDescriptor, now base.Instant) bool {
	return c.markSuspect(d, now, false /* atOnce */)
}

// markSuspect implements MarkSuspect. With atOnce, the first call returns true as well, and an early descriptor is
// refreshed more often.
func (c *Cache) markSuspect(d *metapb.RangeDescriptor, now base.Instant, atOnce bool) bool {
	id := base.RangeID(d.GetRangeId())
	if d == nil || c.ByID(id) != d {
		return false // replaced in the meantime
	}
	interval := RefreshAfter
	if atOnce && isEarly(d) {
		interval = EarlyRefreshAfter
	}
	since, wasSuspect := c.suspect[id]
	if wasSuspect && now.Sub(since) < interval {
		return false
	}
	c.suspect[id] = now
	return wasSuspect || atOnce
}

// isEarly reports whether d is one of the descriptors that the first nodes of a cluster cache while its first ranges
// have only one or two replicas, and that they keep for as long as these answer. One or two replicas cannot elect a new
// leader after a failure, so waiting for an election is pointless.
func isEarly(d *metapb.RangeDescriptor) bool {
	return base.KeyspaceID(d.KeyspaceId) <= base.KeyspaceDefault && len(d.Replicas) < 3
}

// ClearSuspect clears the mark of MarkSuspect, because one of the nodes answered for the range.
func (c *Cache) ClearSuspect(d *metapb.RangeDescriptor) {
	delete(c.suspect, base.RangeID(d.GetRangeId()))
}

// All returns the cached descriptors in order.
func (c *Cache) All() []*metapb.RangeDescriptor { return c.byStart.Items() }

// overlapping returns the cached descriptors that overlap d.
func (c *Cache) overlapping(d *metapb.RangeDescriptor) (out []*metapb.RangeDescriptor) {
	first := pivot(base.KeyspaceID(d.KeyspaceId), d.Start)
	c.byStart.Descend(first, func(o *metapb.RangeDescriptor) bool { // the last one that starts at or before d
		if desc.Overlap(o, d) {
			out = append(out, o)
		}
		return false
	})
	c.byStart.Ascend(first, func(o *metapb.RangeDescriptor) bool {
		if !desc.Overlap(o, d) {
			return false
		}
		if len(out) == 0 || out[0] != o {
			out = append(out, o)
		}
		return true
	})
	return out
}

// remove removes d, which must be cached.
func (c *Cache) remove(d *metapb.RangeDescriptor) {
	gone, held := c.byStart.Delete(d)
	assert.That(held && gone == d, "the cache does not hold %s where it belongs", desc.Format(d))
	id := base.RangeID(d.RangeId)
	c.byUse.Remove(c.byID[id])
	delete(c.byID, id)
	delete(c.suspect, id)
}

// checkInvariants panics unless the descriptors are ordered and disjoint.
func (c *Cache) checkInvariants() {
	all := c.All()
	assert.That(len(all) == len(c.byID) && len(all) == c.byUse.Len(),
		"the cache holds %d descriptors of %d ranges", len(all), len(c.byID))
	assert.That(len(c.suspect) <= len(all), "%d suspect descriptors in a cache of %d", len(c.suspect), len(all))
	for i := 1; i < len(all); i++ {
		a, b := all[i-1], all[i]
		ordered := a.KeyspaceId < b.KeyspaceId ||
			a.KeyspaceId == b.KeyspaceId && len(a.End) > 0 && bytes.Compare(a.End, b.Start) <= 0
		if !ordered { // formatting every pair would take minutes for a large cache
			assert.That(false, "the cache holds %s before %s", desc.Format(a), desc.Format(b))
		}
	}
}

// String returns the descriptors, one per line.
func (c *Cache) String() string {
	var b bytes.Buffer
	for _, d := range c.All() {
		fmt.Fprintln(&b, desc.Format(d))
	}
	return b.String()
}
