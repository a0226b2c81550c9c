package client

import (
	"cmp"
	"slices"
	"sort"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/shard"
)

// spanTable holds the routes of a partitioned group. For each routing key it keeps the route with the highest epoch,
// whatever its shard, because the epochs of a key grow across splits and merges. So routes may arrive in any order. The
// route of a shard that has ended stays until newer routes cover all of its span: its copies know the successors.
//
// The zero spanTable is empty.
type spanTable struct {
	segments []segment // ordered by start; each ends where the next one starts
	byID     map[shard.ID]*spanShard
}

// segment is an interval of routing keys that have the same route.
type segment struct {
	start string
	shard *spanShard // nil: no route is known
}

// spanShard is the route of a shard that has the newest route of some keys.
type spanShard struct {
	shardEntry
	id       shard.ID
	span     shard.Span
	segments int // number of segments that refer to the shard
}

// supersedes reports whether s is a newer route than other, which overlaps it. A new shard has the epoch of its source
// until it gets a leader, but a higher generation.
func (s *spanShard) supersedes(other *spanShard) bool {
	return other == nil || cmp.Or(cmp.Compare(s.epoch, other.epoch), cmp.Compare(s.generation, other.generation)) > 0
}

func (s *spanShard) route() ShardRoute {
	r := s.shardEntry.route(s.id)
	r.Span = s.span
	return r
}

// at returns the shard of a routing key, or nil.
func (t *spanTable) at(routingKey string) *spanShard {
	if i := t.search(routingKey); i >= 0 {
		return t.segments[i].shard
	}
	return nil
}

// search returns the index of the segment that contains a routing key, or -1.
func (t *spanTable) search(routingKey string) int {
	return sort.Search(len(t.segments), func(i int) bool { return t.segments[i].start > routingKey }) - 1
}

// all returns the shards, ordered by the first key that each one routes.
func (t *spanTable) all() []*spanShard {
	shards, seen := make([]*spanShard, 0, len(t.byID)), map[*spanShard]bool{nil: true}
	for _, seg := range t.segments {
		if !seen[seg.shard] {
			shards, seen[seg.shard] = append(shards, seg.shard), true
		}
	}
	return shards
}

// set stores the route of a shard, and uses it for those keys of the span that have no newer route.
func (t *spanTable) set(id shard.ID, span shard.Span, entry shardEntry) {
	if span.End != "" && span.End <= span.Start {
		return
	}
	s := t.byID[id]
	if s == nil || s.span != span { // the spans differ only if a database has passed a wrong one to Heal
		s = &spanShard{id: id, span: span}
	}
	s.shardEntry = entry
	first := t.divide(span.Start)
	end := len(t.segments)
	if span.End != "" {
		end = t.divide(span.End)
	}
	for i := first; i < end; i++ {
		if seg := &t.segments[i]; s.supersedes(seg.shard) {
			t.count(seg.shard, -1)
			seg.shard = s
			t.count(s, 1)
		}
	}
	t.join(max(first-1, 0), min(end+1, len(t.segments)))
	if assert.Expensive {
		t.checkInvariants()
	}
}

// divide makes a segment start at a routing key, and returns its index.
func (t *spanTable) divide(routingKey string) int {
	i := t.search(routingKey)
	if i >= 0 && t.segments[i].start == routingKey {
		return i
	}
	s := t.at(routingKey)
	t.segments = slices.Insert(t.segments, i+1, segment{routingKey, s})
	t.count(s, 1)
	return i + 1
}

// join combines neighbours with the same route among the segments [first, end).
func (t *spanTable) join(first, end int) {
	last := first
	for _, seg := range t.segments[first+1 : end] {
		if seg.shard == t.segments[last].shard {
			t.count(seg.shard, -1)
		} else {
			last++
			t.segments[last] = seg
		}
	}
	t.segments = slices.Delete(t.segments, last+1, end)
}

// count changes the number of a shard's segments, and forgets a shard that has none.
func (t *spanTable) count(s *spanShard, change int) {
	if s == nil {
		return
	}
	if t.byID == nil {
		t.byID = map[shard.ID]*spanShard{}
	}
	s.segments += change
	assert.Debug(s.segments >= 0, "a shard routes a negative number of segments")
	if s.segments > 0 {
		t.byID[s.id] = s
	} else if t.byID[s.id] == s {
		delete(t.byID, s.id)
	}
}

// checkInvariants asserts that the segments are ordered and maximal, and that each shard counts its segments.
func (t *spanTable) checkInvariants() {
	counts := map[*spanShard]int{}
	for i, seg := range t.segments {
		counts[seg.shard]++
		if i > 0 {
			assert.Debug(t.segments[i-1].start < seg.start, "the segments of a map are out of order")
			assert.Debug(t.segments[i-1].shard != seg.shard, "neighbouring segments have the same route")
		}
	}
	for _, s := range t.byID {
		assert.Debug(s.segments == counts[s], "a shard has another number of segments than it counts")
	}
}
