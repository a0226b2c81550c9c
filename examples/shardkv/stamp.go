package shardkv

import (
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/cairndb/cairn/shard"
)

// This file implements the optional interface shard.Stamper. The stamp of a copy is part of its metadata, which is in
// the same Pebble store as its log and its items.

// markActive makes the next call of advanceStamps include the copy.
func (r *replica) markActive() {
	if r.active {
		return
	}
	r.active = true
	r.db.mu.Lock()
	defer r.db.mu.Unlock()
	r.db.active[r.id] = true
}

// advanceStamps gives the active copies their next stamps. They share one sync. An idle database syncs too, but less
// often. Cairn notices a hung disk when this call does not return, and would otherwise count on copies that cannot
// write.
func (d *DB) advanceStamps() map[shard.ID]shard.Stamp {
	d.mu.Lock()
	ids := slices.Collect(maps.Keys(d.active))
	clear(d.active)
	isDue := len(ids) > 0 || time.Since(d.stampedAt) >= idleSyncInterval
	if isDue {
		d.stampedAt = time.Now()
	}
	d.mu.Unlock()
	if !isDue {
		return nil
	}
	if len(ids) == 0 { // the sync only tests the disk; eachLocked would visit all copies
		d.sync()
		return nil
	}
	stamps := map[shard.ID]shard.Stamp{}
	for r := range d.eachLocked(ids...) {
		r.active = false
		if r.meta.Exists {
			stamps[r.id] = shard.Stamp(r.meta.Stamp).Next(rand.Uint64())
			r.meta.Stamp = uint64(stamps[r.id])
			must(d.pebble.Set(key(kindMeta, r.id), encode(r.meta), pebble.NoSync))
		}
	}
	d.sync()
	return stamps
}
