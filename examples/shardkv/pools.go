package shardkv

import (
	"fmt"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/pools"
)

// pools returns shard.Vitals.Pools. All copies are in one directory.
func (d *DB) pools() map[shard.Use]shard.Pool {
	return d.meter.Read(func() map[shard.Use]shard.Pool {
		return pools.Disks(map[shard.Use][]string{shard.UseData: {d.dir}})
	})
}

// needs returns shard.Usage.Needs for a shard of the given size. The items of a new copy are on the disk twice for as
// long as they are in a memtable: Pebble deletes its log only after it has written a table.
func needs(bytes int64) map[shard.Use]int64 {
	if bytes == 0 {
		return nil
	}
	return map[shard.Use]int64{shard.UseData: bytes + min(bytes, maxMemtables*memtableBytes)}
}

// checkRoom returns an error if the disk cannot take further bytes of a new copy, and keep minFreeBytes. Cairn reserves
// room for the copy, but a shard that grows quickly can fill the disk before Cairn looks again. It is better that the
// new copy fails than all copies on the disk.
func (d *DB) checkRoom(bytes int) error {
	usage, err := d.disk.GetDiskUsage(d.dir)
	needed := minFreeBytes + 2*uint64(bytes) // in Pebble's log, and then in a table
	if err != nil || usage.AvailBytes >= needed+(maxMemtables+1)*memtableBytes {
		return nil
	}
	needed += d.pebble.Metrics().WAL.Size // the memtables will become tables too
	if usage.AvailBytes < needed {
		return fmt.Errorf("the copy would fill the disk: it needs %d more bytes, and %d are free",
			needed, usage.AvailBytes)
	}
	return nil
}
