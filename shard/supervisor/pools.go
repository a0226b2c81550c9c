package supervisor

import (
	"context"
	"path/filepath"
	"strconv"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/pools"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// DataDirs returns the directories whose disks have, or would get, the data of the copies. The directory of a shard may
// be a volume, and its subdirectory "data" may be a link. Without any shard, the result is Directory.
func (c *Config) DataDirs() (dirs []string) {
	ids, _ := shardsIn(c.Directory) // a directory that cannot be read cannot be measured either
	for _, id := range ids {
		dir := filepath.Join(c.Directory, strconv.FormatUint(uint64(id), 10))
		if data := filepath.Join(dir, "data"); disk.Exists(data) {
			dirs = append(dirs, data)
		} else if disk.Exists(dir) {
			dirs = append(dirs, dir)
		}
	}
	if len(dirs) == 0 {
		return []string{c.Directory}
	}
	return dirs
}

// pools returns shard.Vitals.Pools.
func (s *Storage) pools() map[shard.Use]shard.Pool {
	return s.meter.Read(func() map[shard.Use]shard.Pool {
		found := pools.Disks(map[shard.Use][]string{shard.UseData: s.cfg.DataDirs()})
		if !s.opts.InMemory {
			return found
		}
		memory := shard.Pool{ID: process.MemoryID(), Capacity: s.opts.memory()}
		if s.opts.MemoryLimit > 0 {
			memory.ID = "memory of " + s.cfg.Group
		}
		for _, m := range s.existingCopies() {
			memory.Used += m.view.Load().seen.promisedMemory(memory.Capacity)
		}
		found[shard.UseMemory] = memory
		return found
	})
}

// memory returns the bytes of memory that the servers may use together.
func (o *Options) memory() int64 {
	if o.MemoryLimit > 0 {
		return min(o.MemoryLimit, process.ServerMemory())
	}
	return process.ServerMemory()
}

// needs returns shard.Usage.Needs.
func (m *managedCopy) needs(v view) map[shard.Use]int64 {
	needs := map[shard.Use]int64{shard.UseData: max(v.seen.Bytes, v.seen.DiskBytes)}
	if m.opts.InMemory && v.leads() { // only the leader's needs count, and ServerMemory reads several files
		needs[shard.UseMemory] = v.seen.promisedMemory(m.opts.memory())
	}
	return needs
}

// promisedMemory returns the memory that the server counts for, on a machine whose servers may use the given bytes. A
// promise above what the machine has is worthless, and would keep an equal machine from taking the copy.
func (o Observation) promisedMemory(capacity int64) int64 {
	return max(o.Bytes, min(o.MemoryBytes, capacity-capacity/memorySlackDivisor))
}

// stopIfDiskFills ends the transfer of all data to a new copy before it fills the disk, which other servers may need.
func (m *managedCopy) stopIfDiskFills(ctx context.Context, v view) error {
	for _, space := range disk.Measure([]string{m.server.DataDir}, disk.CloneReserve) {
		if space.Free >= space.Reserve {
			continue
		}
		if err := m.ask(func() error { return v.driver.Detach(ctx) }); err != nil {
			return err
		}
		return tasks.Refuse("the copy would fill the disk of %s: make room", space.Dir)
	}
	return nil
}
