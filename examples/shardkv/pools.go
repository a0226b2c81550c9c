package shardkv

import (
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
