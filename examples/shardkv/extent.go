package shardkv

import (
	"bytes"
	"crypto/rand"
	"iter"
	"slices"
	"sort"

	"github.com/cockroachdb/pebble/v2"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// An item's key in Pebble must not contain its shard, because a split would then have to rewrite all items. Instead, a
// copy lists its extents: spans of keys, each stored under a prefix. A new copy or a snapshot has one extent with a new
// prefix. A split divides the list, and a merge joins two lists.

// partitioned reports whether the shard owns a span of keys. Other shards never split.
func (r *replica) partitioned() bool { return len(r.meta.Extents) > 0 }

// extents returns the extents in key order. They cover the shard's span without gaps.
func (r *replica) extents() []*kvpb.Extent {
	if r.partitioned() {
		return r.meta.Extents
	}
	return []*kvpb.Extent{{Prefix: key(kindItems+r.meta.Slot, r.id)}}
}

// incoming returns the extent to which a snapshot is written.
func (r *replica) incoming() *kvpb.Extent {
	if r.meta.Incoming != nil {
		return r.meta.Incoming
	}
	return &kvpb.Extent{Prefix: key(kindItems+1-r.meta.Slot, r.id)}
}

func (r *replica) span() shard.Span {
	all := r.extents()
	return shard.Span{Start: string(all[0].Start), End: string(all[len(all)-1].End)}
}

// extentAt returns the extent of a key within the shard's span.
func (r *replica) extentAt(k []byte) *kvpb.Extent {
	all := r.extents()
	return all[sort.Search(len(all), func(i int) bool { return bytes.Compare(all[i].Start, k) > 0 })-1]
}

func (r *replica) itemKey(k []byte) []byte { return slices.Concat(r.extentAt(k).Prefix, k) }

// items yields the items in a span, as far as the shard owns it, in key order.
func (r *replica) items(from pebble.Reader, s shard.Span) iter.Seq[*kvpb.Item] {
	return func(yield func(*kvpb.Item) bool) {
		for v := range r.db.encodedItems(from, clip(r.extents(), s)) {
			if !yield(decodeItem(v)) {
				return
			}
		}
	}
}

// encodedItems yields the items of extents. Each is valid until the next iteration.
func (d *DB) encodedItems(from pebble.Reader, extents []*kvpb.Extent) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for _, e := range extents {
			low, high := bounds(e)
			for _, v := range d.scan(from, low, high) {
				if !yield(v) {
					return
				}
			}
		}
	}
}

// newExtent returns an empty extent. Its prefix is random, so it differs from all others.
func newExtent(s shard.Span) *kvpb.Extent {
	prefix := []byte{kindExtent, 12: 0}
	_, _ = rand.Read(prefix[1:]) // never fails
	return &kvpb.Extent{Prefix: prefix, Start: []byte(s.Start), End: []byte(s.End)}
}

// clip returns the parts of adjacent extents that lie within a span. It joins neighbours that have the same prefix.
func clip(extents []*kvpb.Extent, s shard.Span) (clipped []*kvpb.Extent) {
	for _, e := range extents {
		start, end := max(string(e.Start), s.Start), string(e.End)
		if end == "" || s.End != "" && s.End < end {
			end = s.End
		}
		if end != "" && end <= start {
			continue
		}
		if n := len(clipped); n > 0 && bytes.Equal(clipped[n-1].Prefix, e.Prefix) {
			clipped[n-1].End = []byte(end)
		} else {
			clipped = append(clipped, &kvpb.Extent{Prefix: e.Prefix, Start: []byte(start), End: []byte(end)})
		}
	}
	return clipped
}

// bounds returns the interval [low, high) of an extent's items in Pebble.
func bounds(e *kvpb.Extent) (low, high []byte) {
	if len(e.End) == 0 {
		return slices.Concat(e.Prefix, e.Start), prefixEnd(e.Prefix)
	}
	return slices.Concat(e.Prefix, e.Start), slices.Concat(e.Prefix, e.End)
}

// prefixEnd returns the lowest key of the same length that is above a prefix, or nil if there is none.
func prefixEnd(prefix []byte) []byte {
	end := slices.Clone(prefix)
	for i := len(end) - 1; i >= 0; i-- {
		end[i]++
		if end[i] != 0 {
			return end
		}
	}
	return nil
}

// eraseExtents deletes the items of extents, and their sizes.
func eraseExtents(b *pebble.Batch, extents ...*kvpb.Extent) {
	for _, e := range extents {
		low, high := bounds(e)
		must(b.DeleteRange(low, high, nil))
		must(b.DeleteRange(sizeKey(low), sizeKey(high), nil))
	}
}
