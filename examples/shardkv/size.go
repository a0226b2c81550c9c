package shardkv

import (
	"encoding/binary"
	"slices"
	"sort"

	"github.com/cockroachdb/pebble/v2"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// chunk counts the bytes of the items from its start to that of the next chunk. With these counts, a split finds the
// middle of a shard, and the exact sizes of both halves, by reading only one chunk. Each extent starts with a chunk.
type chunk struct {
	start string
	bytes int64
}

func itemSize(item *kvpb.Item) int64 { return int64(len(item.Key) + len(item.Value)) }

// sizeKey returns the key in Pebble of the chunk that starts at an item.
func sizeKey(itemKey []byte) []byte { return append([]byte{kindSize}, itemKey...) }

func storeChunk(b *pebble.Batch, e *kvpb.Extent, c chunk) {
	must(b.Set(append(sizeKey(e.Prefix), c.start...), binary.BigEndian.AppendUint64(nil, uint64(c.bytes)), nil))
}

func (r *replica) loadChunks() {
	r.chunks = nil
	for _, e := range r.meta.Extents {
		low, high := bounds(e)
		for k, v := range r.db.scan(r.db.pebble, sizeKey(low), sizeKey(high)) {
			r.chunks = append(r.chunks, chunk{string(k[1+len(e.Prefix):]), int64(binary.BigEndian.Uint64(v))})
		}
	}
}

// chunkAt returns the index of the chunk that counts a key.
func (r *replica) chunkAt(k string) int {
	return sort.Search(len(r.chunks), func(i int) bool { return r.chunks[i].start > k }) - 1
}

// resize records that an item has grown by delta bytes. The indexed batch must already contain the change.
func (r *replica) resize(b *pebble.Batch, k []byte, delta int64) {
	r.meta.Bytes += delta
	if delta == 0 || !r.partitioned() {
		return
	}
	i, e := r.chunkAt(string(k)), r.extentAt(k)
	r.chunks[i].bytes += delta
	c := r.chunks[i]
	storeChunk(b, e, c)
	if c.bytes > int64(chunkBytes) {
		r.divideChunk(b, r.keyAfterBytes(b, c.start, c.bytes/2))
	} else if c.bytes == 0 && c.start != string(e.Start) {
		must(b.Delete(append(sizeKey(e.Prefix), c.start...), nil))
		r.chunks = slices.Delete(r.chunks, i, i+1)
	}
}

// divideChunk makes a chunk start at a key. The batch must be indexed.
func (r *replica) divideChunk(b *pebble.Batch, k string) {
	i, e := r.chunkAt(k), r.extentAt([]byte(k))
	left := chunk{start: r.chunks[i].start}
	if left.start == k {
		return
	}
	for item := range r.items(b, shard.Span{Start: left.start, End: k}) {
		left.bytes += itemSize(item)
	}
	right := chunk{k, r.chunks[i].bytes - left.bytes}
	r.chunks = slices.Replace(r.chunks, i, i+1, left, right)
	storeChunk(b, e, left)
	storeChunk(b, e, right)
}

// keyAfterBytes returns the key of the item that begins closest to n bytes after start, or start if no item follows.
func (r *replica) keyAfterBytes(from pebble.Reader, start string, n int64) string {
	k := start
	for item := range r.items(from, shard.Span{Start: start}) {
		k = string(item.Key)
		if n <= itemSize(item)/2 {
			break
		}
		n -= itemSize(item)
	}
	return k
}
