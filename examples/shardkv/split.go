package shardkv

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/cockroachdb/pebble/v2"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// prepareCut counts the bytes on each side of a split, so that cut reads no items.
func (d *DB) prepareCut(c shard.Cut) error {
	for _, from := range c.From {
		r := d.lockCopy(from.ID, false /* create */)
		err := r.checkSource(from.Span)
		if err == nil {
			r.alignChunks(c.To)
		}
		r.mu.Unlock()
		if err != nil {
			return err
		}
	}
	return nil
}

// cut replaces the sources by the results. It rewrites only metadata, and one batch makes it atomic.
func (d *DB) cut(c shard.Cut) error {
	// No other method locks several copies. Locking them in the order of their IDs prevents a deadlock of two cuts.
	parts, copies := slices.Concat(c.From, c.To), map[shard.ID]*replica{}
	slices.SortFunc(parts, func(a, b shard.Part) int { return cmp.Compare(a.ID, b.ID) })
	for _, p := range parts {
		copies[p.ID] = d.lockCopy(p.ID, true /* create */)
		defer copies[p.ID].mu.Unlock()
	}
	exists := func(p shard.Part) bool { return copies[p.ID].meta.Exists }
	if i := slices.IndexFunc(c.To, exists); i >= 0 {
		if slices.ContainsFunc(c.From, exists) {
			return fmt.Errorf("shard %d: the copy already exists", c.To[i].ID)
		}
		return nil // a repeated call
	}
	for _, from := range c.From {
		r := copies[from.ID]
		if err := r.checkSource(from.Span); err != nil {
			return err
		}
		if end := position(r.meta.Last); end != from.Position {
			return fmt.Errorf("shard %d: the log ends at %v, but the cut is at %v", r.id, end, from.Position)
		}
	}
	var extents []*kvpb.Extent
	var chunks []chunk
	b := d.pebble.NewBatch()
	defer b.Close()
	for _, from := range c.From {
		r := copies[from.ID]
		r.apply(from.Position.Offset) // a follower may not have heard yet that its last records are committed
		r.alignChunks(c.To)
		extents, chunks = append(extents, r.meta.Extents...), append(chunks, r.chunks...)
		r.retire(b)
	}
	for _, to := range c.To {
		copies[to.ID].inherit(b, to, extents, chunks)
		copies[to.ID].holdUntil = copies[c.From[0].ID].holdUntil // one node leads all sources
		copies[to.ID].extendHold()
	}
	must(b.Commit(pebble.Sync))
	d.publish(slices.Collect(maps.Values(copies))...)
	d.index.replace(c.To...)
	return nil
}

func (r *replica) checkSource(s shard.Span) error {
	if !r.held().Whole || !r.partitioned() || r.span() != s {
		return fmt.Errorf("shard %d: this node has no whole copy of the span %v", r.id, s)
	}
	return nil
}

// alignChunks ensures that no chunk belongs to two results of a cut.
func (r *replica) alignChunks(results []shard.Part) {
	if len(results) > 1 {
		b := r.db.pebble.NewIndexedBatch()
		r.divideChunk(b, results[1].Span.Start)
		r.write(b)
	}
}

// inherit makes the copy a result of a cut, with its share of the sources' extents and chunks. The new log is empty,
// and starts at the same position on all nodes. So the followers need no snapshot.
func (r *replica) inherit(b *pebble.Batch, p shard.Part, extents []*kvpb.Extent, chunks []chunk) {
	start := &kvpb.Position{Epoch: uint64(p.Position.Epoch), Offset: p.Position.Offset}
	r.meta = &kvpb.Meta{
		Epoch:     max(r.meta.Epoch, start.Epoch),
		Exists:    true,
		Start:     start,
		Last:      start,
		Committed: start.Offset,
		Applied:   start.Offset,
		Extents:   clip(extents, p.Span),
	}
	r.chunks = slices.DeleteFunc(slices.Clone(chunks), func(c chunk) bool {
		return !p.Span.Contains([]byte(c.start))
	})
	for _, c := range r.chunks {
		r.meta.Bytes += c.bytes
	}
	must(b.Set(key(kindMeta, r.id), encode(r.meta), nil))
}
