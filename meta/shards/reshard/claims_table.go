package reshard

import (
	"bytes"
	"slices"
	"sort"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

// span is a claim, a descriptor, or a part of a cut.
type span interface {
	GetStart() []byte
	GetEnd() []byte // exclusive; empty: no limit
}

// CopyTable holds a node's claims in one partitioned group. The zero CopyTable is empty. It is not safe for concurrent
// use.
type CopyTable struct {
	// Each layer is sorted, and has no overlaps. A second layer is needed during a cut, when both the sources and the
	// results are claimed.
	layers   [][]*metapb.ShardCopy
	slotUsed []bool
}

// Put adds a claim, or replaces that of the same shard. The claim must not change afterwards.
func (t *CopyTable) Put(c *metapb.ShardCopy) {
	t.Remove(c)
	for int(c.Slot) >= len(t.slotUsed) {
		t.slotUsed = append(t.slotUsed, false)
	}
	t.slotUsed[c.Slot] = true
	for i, layer := range t.layers {
		if from, to := search(layer, c); from == to {
			t.layers[i] = slices.Insert(layer, from, c)
			return
		}
	}
	t.layers = append(t.layers, []*metapb.ShardCopy{c})
}

// Remove removes the claim of c's shard, if there is one, and frees its slot.
func (t *CopyTable) Remove(c *metapb.ShardCopy) {
	for i, layer := range t.layers {
		if from, to := search(layer, c); from < to && layer[from].Shard == c.Shard {
			t.slotUsed[layer[from].Slot] = false
			t.layers[i] = slices.Delete(layer, from, from+1)
		}
	}
}

// Overlapping returns the claims of other shards that share a key with c.
func (t *CopyTable) Overlapping(c *metapb.ShardCopy) (out []*metapb.ShardCopy) {
	for _, layer := range t.layers {
		from, to := search(layer, c)
		for _, other := range layer[from:to] {
			if other.Shard != c.Shard {
				out = append(out, other)
			}
		}
	}
	return out
}

// FreeSlot returns the lowest slot that no claim has. Two shards can have equal epochs, so a copy that shared its slot
// could take the lease of the other shard for its own.
func (t *CopyTable) FreeSlot() uint32 {
	if i := slices.Index(t.slotUsed, false); i >= 0 {
		return uint32(i)
	}
	return uint32(len(t.slotUsed))
}

// Keyspace returns the keyspace of the claims, or 0 if there is no claim.
func (t *CopyTable) Keyspace() uint64 {
	for _, layer := range t.layers {
		if len(layer) > 0 {
			return layer[0].KeyspaceId
		}
	}
	return 0
}

// search returns the interval [from, to) of the claims in a layer that overlap s.
func search(layer []*metapb.ShardCopy, s span) (from, to int) {
	from = sort.Search(len(layer), func(i int) bool { return desc.EndAfter(layer[i].End, s.GetStart()) })
	to = sort.Search(len(layer), func(i int) bool { return !desc.EndAfter(s.GetEnd(), layer[i].Start) })
	return from, to
}

func contains(s span, key []byte) bool {
	return bytes.Compare(s.GetStart(), key) <= 0 && desc.EndAfter(s.GetEnd(), key)
}
