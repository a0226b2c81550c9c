package etcd

import (
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/pools"
)

// pools returns shard.Vitals.Pools. The log of a member is in its data directory.
func (s *Storage) pools() map[shard.Use]shard.Pool {
	return s.meter.Read(func() map[shard.Use]shard.Pool {
		return pools.Disks(map[shard.Use][]string{shard.UseData: s.cfg.DataDirs()})
	})
}

// needs returns shard.Usage.Needs for a database of the given size. A new member receives the whole database file, and
// then keeps several files of its log.
func needs(bytes int64) map[shard.Use]int64 {
	return map[shard.Use]int64{shard.UseData: bytes + logBytes}
}
