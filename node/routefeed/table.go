package routefeed

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/fnv"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

// table derives the routes of a group from its entries in the index, and encodes updates. The routes depend only on the
// present entries, so all nodes have the same routes at the same revisions. A table is not safe for concurrent use.
//
// A split or merge takes two writes to the index. The table shows its result after the first one.
type table struct {
	group *clusterpb.RoutedGroup

	entries    map[string]*entry // by index key
	routes     []*item           // in key order
	byShard    map[uint32]*item
	hasImplied bool // some route has no entry; see withImpliedHalves
	nodes      map[uint64]*item
	position   cursor // has no revisions before the first load
	recoveries uint64 // of the index
	stale      bool

	version  uint64    // counts the changes that streams must send; it means nothing to other nodes
	removals []removal // oldest first
	oldest   uint64    // the lowest version from which the changes are known
}

// entry is a descriptor in the index.
type entry struct {
	desc     *metapb.RangeDescriptor
	revision int64
	fragment []byte
}

func newEntry(d *metapb.RangeDescriptor, revision int64) *entry {
	return &entry{desc: d, revision: revision, fragment: encodeRoute(d)}
}

// item is a route or a node.
type item struct {
	*entry         // for a node, only fragment is set
	version uint64 // at which the fragment has last changed
}

// removal records that a shard has left the routes.
type removal struct {
	shard   uint32
	version uint64
}

// errRouteDeleted means that the index has lost an entry that nothing replaces. Either the group is being dropped, or
// another range of the index has the result of a merge, and has not reported it yet.
var errRouteDeleted = errors.New("a route was deleted from the index")

func newTable(group *clusterpb.RoutedGroup) *table {
	return &table{group: group, nodes: map[uint64]*item{}, position: cursor{keyspace: group.KeyspaceId}}
}

func (t *table) isLoaded() bool { return len(t.position.revisions) > 0 }

// load replaces all entries. Streams get only the differences, unless a recovery may have taken the index back in time.
func (t *table) load(s *snapshot) {
	t.version++
	if s.recoveries != t.recoveries {
		t.recoveries, t.oldest = s.recoveries, t.version
	}
	t.entries, t.position.source, t.position.revisions = s.entries, s.source, s.revisions
	t.deriveRoutes()
}

// apply applies the changes of one range of the index up to a revision. A nil entry is a deletion. After
// errRouteDeleted, the table still has the route, and must be loaded again.
func (t *table) apply(part int, revision int64, changes map[string]*entry) error {
	if len(changes) > 0 {
		t.version++
	}
	var deleted []string
	mustDerive := false
	for key, e := range changes {
		old := t.entries[key]
		if e == nil {
			deleted = append(deleted, key)
			continue
		}
		t.entries[key] = e
		if t.isRouted(old) && old.desc.RangeId == e.desc.RangeId && !t.hasImplied {
			*t.byShard[desc.ShardNumber(e.desc)] = item{e, t.version} // a shard never changes its span
		} else {
			mustDerive = true
		}
	}
	if mustDerive {
		t.deriveRoutes()
	}
	if slices.ContainsFunc(deleted, func(key string) bool { return t.isRouted(t.entries[key]) }) {
		return errRouteDeleted
	}
	for _, key := range deleted {
		delete(t.entries, key)
	}
	if len(deleted) > 0 {
		t.deriveRoutes()
	}
	t.position.revisions[part] = revision
	return nil
}

// isRouted reports whether an entry, which may be nil, is the route of its shard.
func (t *table) isRouted(e *entry) bool {
	if e == nil {
		return false
	}
	route := t.byShard[desc.ShardNumber(e.desc)]
	return route != nil && route.entry == e
}

// deriveRoutes computes the routes from all entries.
func (t *table) deriveRoutes() {
	published := liveEntries(t.entries)
	all := withImpliedHalves(published)
	previous, layout := t.byShard, fnv.New64a()
	t.routes, t.byShard = make([]*item, len(all)), make(map[uint32]*item, len(all))
	t.hasImplied = len(all) > len(published)
	for i, e := range all {
		id, route := desc.ShardNumber(e.desc), &item{e, t.version}
		if old := previous[id]; old != nil && bytes.Equal(old.fragment, e.fragment) {
			route.version = old.version
		}
		delete(previous, id)
		t.routes[i], t.byShard[id] = route, route
		_, _ = layout.Write(binary.BigEndian.AppendUint32(nil, id)) // never fails
	}
	t.position.layout = layout.Sum64()
	for _, id := range slices.Sorted(maps.Keys(previous)) {
		t.removals = append(t.removals, removal{id, t.version})
	}
	if excess := len(t.removals) - maxRemovals; excess > 0 {
		t.oldest = max(t.oldest, t.removals[excess-1].version)
		t.removals = slices.Delete(t.removals, 0, excess)
	}
}

// liveEntries returns the entries that no newer one overlaps, in key order.
func liveEntries(entries map[string]*entry) (live []*entry) {
	byDescriptor := make(map[*metapb.RangeDescriptor]*entry, len(entries))
	for _, e := range entries {
		byDescriptor[e.desc] = e
	}
	for _, d := range desc.LiveShards(slices.Collect(maps.Keys(byDescriptor))) {
		live = append(live, byDescriptor[d])
	}
	slices.SortFunc(live, func(a, b *entry) int { return bytes.Compare(a.desc.Start, b.desc.Start) })
	return live
}

// withImpliedHalves fills the gaps between entries. Each half of a split publishes its own entry, but that entry also
// describes the other half. If the entries on both sides of a gap describe halves that overlap, the older has ended.
func withImpliedHalves(published []*entry) (all []*entry) {
	overlaps := func(half *metapb.ShardPart, entries []*entry, i int) bool {
		if i < 0 || i >= len(entries) {
			return false
		}
		return desc.EndAfter(half.End, entries[i].desc.Start) && desc.EndAfter(entries[i].desc.End, half.Start)
	}
	for i, e := range published {
		halves := e.desc.Shard.GetOrigin().GetTo()
		if len(halves) == 2 && halves[1].Id == e.desc.Shard.Id && !overlaps(halves[0], published, i-1) {
			half, last := impliedHalf(e, halves[0]), len(all)-1
			switch {
			case !overlaps(halves[0], all, last):
				all = append(all, half)
			case all[last].desc.Generation < half.desc.Generation:
				all[last] = half
			}
		}
		all = append(all, e)
		if len(halves) == 2 && halves[0].Id == e.desc.Shard.Id && !overlaps(halves[1], published, i+1) {
			all = append(all, impliedHalf(e, halves[1]))
		}
	}
	return all
}

// impliedHalf returns an entry without a leader for the other half of a split. Both halves start on the same nodes.
func impliedHalf(sibling *entry, half *metapb.ShardPart) *entry {
	d := proto.CloneOf(sibling.desc)
	d.RangeId, d.Shard.Id = half.RangeId, half.Id
	d.Start, d.End = half.Start, half.End
	d.Generation, d.ShardLeader = d.Shard.Origin.Generation, nil
	return newEntry(d, sibling.revision)
}

// setNodes records the present state of the given nodes.
func (t *table) setNodes(nodes []*clusterpb.RoutedNode) {
	next := t.version + 1
	for _, n := range nodes {
		fragment := encode(&clusterpb.WatchRoutesResponse{Nodes: []*clusterpb.RoutedNode{n}})
		if old := t.nodes[n.NodeId]; old == nil || !bytes.Equal(old.fragment, fragment) {
			t.nodes[n.NodeId], t.version = &item{&entry{fragment: fragment}, next}, next
		}
	}
}

func (t *table) setStale(stale bool) {
	if stale != t.stale {
		t.stale = stale
		t.version++
	}
}

// baseline is what a client has, so that an update may omit it. The zero baseline is nothing.
type baseline struct {
	version  uint64 // the table at this version
	revision int64  // the routes up to this revision, but no nodes
}

// baselineAt returns the baseline of a client that starts a stream with a cursor.
func (t *table) baselineAt(c cursor) baseline {
	if !t.position.covers(c) || t.position.layout != c.layout {
		return baseline{}
	}
	return baseline{revision: max(0, slices.Min(c.revisions))}
}

// baselineAfter returns the baseline of a stream that has sent a version.
func (t *table) baselineAfter(version uint64) baseline {
	if version < t.oldest {
		return baseline{}
	}
	return baseline{version: version}
}

// update returns the messages that take a client from a baseline to the present version.
func (t *table) update(from baseline) (messages []Message) {
	head := &clusterpb.WatchRoutesResponse{}
	if from == (baseline{}) {
		head.Group = t.group
	}
	for _, r := range t.removals {
		if from.version > 0 && r.version > from.version {
			head.Removed = append(head.Removed, r.shard)
		}
	}
	if fragment := encode(head); len(fragment) > 0 {
		messages = pack(messages, fragment)
	}
	for _, id := range slices.Sorted(maps.Keys(t.nodes)) {
		if n := t.nodes[id]; n.version > from.version {
			messages = pack(messages, n.fragment)
		}
	}
	for _, route := range t.routes {
		if route.version > from.version && route.revision > from.revision {
			messages = pack(messages, route.fragment)
		}
	}
	tail := &clusterpb.WatchRoutesResponse{Complete: true, Cursor: t.position.String(), Stale: t.stale}
	return pack(messages, encode(tail))
}
