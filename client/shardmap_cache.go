package client

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/gob"
	"errors"
	"hash/crc32"
	"os"
	"path/filepath"
	"slices"

	"github.com/cairndb/cairn/shard"
)

// shardCache is the content of a cache file. The file holds its gob encoding, followed by a CRC-32. The file is only a
// hint, so it is not synced, and errors are ignored.
type shardCache struct {
	Name        string
	Group       groupID
	Cursor      string
	Endpoints   map[uint64]string
	Layouts     []layout
	Epochs      []uint64 // by shard
	Generations []uint64 // by shard
	Indexes     []uint32 // by shard; an index into Layouts
	// A partitioned group has Shards instead of the three lists above.
	Partition shard.Partition
	Shards    []cachedShard
}

// cachedShard is a shard of a partitioned group in a shardCache.
type cachedShard struct {
	ID         shard.ID
	Span       shard.Span
	Epoch      shard.Epoch
	Generation uint64
	Layout     uint32 // an index into Layouts
}

func (m *ShardMap) markUnsaved() {
	select {
	case m.unsaved <- struct{}{}:
	default:
	}
}

// keepSaving saves the map after changes: at most once per shardCacheInterval, and when ctx ends.
func (m *ShardMap) keepSaving(ctx context.Context) {
	for last := false; !last; pause(ctx, shardCacheInterval) {
		last = ctx.Err() != nil
		select {
		case <-m.unsaved:
			m.mu.RLock()
			c := newShardCache(m.group, m.table)
			m.mu.RUnlock()
			_ = c.write(m.cachePath) // see shardCache
		default:
		}
	}
}

// newShardCache returns a copy of a table.
func newShardCache(name string, t *shardTable) *shardCache {
	c := &shardCache{
		Partition:   t.partition,
		Name:        name,
		Group:       t.group,
		Cursor:      t.cursor,
		Endpoints:   t.endpoints,
		Layouts:     []layout{{}},
		Epochs:      make([]uint64, len(t.entries)),
		Generations: make([]uint64, len(t.entries)),
		Indexes:     make([]uint32, len(t.entries)),
	}
	indexes := map[*layout]uint32{nil: 0}
	indexOf := func(l *layout) uint32 {
		i, ok := indexes[l]
		if !ok {
			i = uint32(len(c.Layouts))
			indexes[l], c.Layouts = i, append(c.Layouts, *l)
		}
		return i
	}
	for id, e := range t.entries {
		c.Epochs[id], c.Generations[id], c.Indexes[id] = uint64(e.epoch), e.generation, indexOf(e.layout)
	}
	for _, s := range t.spans.all() {
		c.Shards = append(c.Shards, cachedShard{s.id, s.span, s.epoch, s.generation, indexOf(s.layout)})
	}
	return c
}

func (c *shardCache) write(path string) error {
	var b bytes.Buffer
	if err := gob.NewEncoder(&b).Encode(c); err != nil {
		return err
	}
	f, err := os.CreateTemp(filepath.Dir(path), filepath.Base(path)+".*")
	if err != nil {
		return err
	}
	defer os.Remove(f.Name())
	_, err = f.Write(binary.BigEndian.AppendUint32(b.Bytes(), crc32.ChecksumIEEE(b.Bytes())))
	if err := errors.Join(err, f.Close()); err != nil {
		return err
	}
	return os.Rename(f.Name(), path)
}

// readShardCache returns nil unless the file has an intact map of the group.
func readShardCache(path, name string) *shardTable {
	data, err := os.ReadFile(path)
	end := len(data) - crc32.Size
	if err != nil || end < 0 || crc32.ChecksumIEEE(data[:end]) != binary.BigEndian.Uint32(data[end:]) {
		return nil
	}
	var c shardCache
	if gob.NewDecoder(bytes.NewReader(data[:end])).Decode(&c) != nil || c.Name != name || !c.valid() {
		return nil
	}
	t := &shardTable{
		group:     c.Group,
		cursor:    c.Cursor,
		partition: c.Partition,
		endpoints: c.Endpoints,
		entries:   make([]shardEntry, len(c.Epochs)),
	}
	for id, i := range c.Indexes {
		t.entries[id] = shardEntry{shard.Epoch(c.Epochs[id]), c.Generations[id], &c.Layouts[i]}
	}
	for _, s := range c.Shards {
		t.spans.set(s.ID, s.Span, shardEntry{s.Epoch, s.Generation, &c.Layouts[s.Layout]})
	}
	return t
}

func (c *shardCache) valid() bool {
	if c.Group == (groupID{}) || len(c.Epochs) != len(c.Generations) || len(c.Epochs) != len(c.Indexes) {
		return false
	}
	switch c.Partition {
	case shard.Modulo:
		return len(c.Shards) == 0 && len(c.Epochs) > 0 && int(slices.Max(c.Indexes)) < len(c.Layouts)
	case shard.ByKey, shard.ByHash:
		return len(c.Shards) > 0 && len(c.Epochs) == 0 &&
			!slices.ContainsFunc(c.Shards, func(s cachedShard) bool { return int(s.Layout) >= len(c.Layouts) })
	}
	return false
}
