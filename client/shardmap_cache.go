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
	Revision    int64
	Endpoints   map[uint64]string
	Layouts     []layout
	Epochs      []uint64 // by shard
	Generations []uint64 // by shard
	Indexes     []uint32 // by shard; an index into Layouts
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
			t := *m.table
			t.entries = slices.Clone(t.entries)
			m.mu.RUnlock()
			_ = writeShardCache(m.cachePath, m.group, &t) // see shardCache
		default:
		}
	}
}

func writeShardCache(path, name string, t *shardTable) error {
	c := shardCache{
		Name:        name,
		Group:       t.group,
		Revision:    t.revision,
		Endpoints:   t.endpoints,
		Layouts:     []layout{{}},
		Epochs:      make([]uint64, len(t.entries)),
		Generations: make([]uint64, len(t.entries)),
		Indexes:     make([]uint32, len(t.entries)),
	}
	indexes := map[*layout]uint32{nil: 0}
	for id, e := range t.entries {
		i, ok := indexes[e.layout]
		if !ok {
			i = uint32(len(c.Layouts))
			indexes[e.layout], c.Layouts = i, append(c.Layouts, *e.layout)
		}
		c.Epochs[id], c.Generations[id], c.Indexes[id] = uint64(e.epoch), e.generation, i
	}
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
	if gob.NewDecoder(bytes.NewReader(data[:end])).Decode(&c) != nil || c.Name != name || c.Group == (groupID{}) ||
		len(c.Epochs) == 0 || len(c.Epochs) != len(c.Generations) || len(c.Epochs) != len(c.Indexes) ||
		int(slices.Max(c.Indexes)) >= len(c.Layouts) {
		return nil
	}
	t := &shardTable{
		group:     c.Group,
		revision:  c.Revision,
		endpoints: c.Endpoints,
		entries:   make([]shardEntry, len(c.Epochs)),
	}
	for id, i := range c.Indexes {
		t.entries[id] = shardEntry{shard.Epoch(c.Epochs[id]), c.Generations[id], &c.Layouts[i]}
	}
	return t
}
