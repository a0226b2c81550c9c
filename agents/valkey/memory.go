package valkey

import (
	"context"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// promisedMemory returns the memory that the server may come to use. A snapshot, a rewrite of the append-only file and
// each new replica need a fork, during which the kernel copies the pages that clients change.
func (i info) promisedMemory(s *settings) int64 {
	bytes := int64(i.number("used_memory"))
	if !s.sharesMemory() {
		bytes = max(bytes, int64(i.number("maxmemory")))
	}
	return bytes + bytes/forkDivisor
}

// countedMemory returns the memory that the server compares with maxmemory.
func (i info) countedMemory() uint64 {
	return i.number("used_memory") - min(i.number("used_memory"), i.number("mem_not_counted_for_evict"))
}

// refusedForMemory returns the number of commands that have failed with OOM, from the section errorstats.
func (i info) refusedForMemory() uint64 { return parsePairs(i["errorstat_OOM"]).number("count") }

const addMemory = "add a machine, delete keys, or raise memory in the agent's file and restart the agent"

// memoryBudget divides the memory of a machine among the servers of a cluster that has no maxmemory. It is safe for
// concurrent use.
//
// Fixed shares would not do, because the number of a machine's copies changes, and their sizes differ. So each server
// may take all the room that is left, and its maxmemory falls as the others grow. Together they can exceed the budget
// by what clients write between two observations, which comes out of the room for the forks.
type memoryBudget struct {
	used tasks.Guarded[map[shard.ID]uint64] // info.countedMemory of each server
	// awaited has the size of the primary of each replica that is still connecting. Lock it before used.
	awaited tasks.Guarded[map[shard.ID]int64]
}

// budgetOf returns the part of a machine's memory that data may take. The rest is for the forks.
func budgetOf(capacity int64) int64 { return capacity / (forkDivisor + 1) * forkDivisor }

// available returns the memory that a server may use beside the others, in bytes. capacity is that of the machine's
// pool. The result is negative if the others exceed the budget.
func (b *memoryBudget) available(id shard.ID, capacity int64) int64 {
	bytes := budgetOf(capacity)
	b.used.Update(func(all *map[shard.ID]uint64) {
		for other, used := range *all {
			if other != id {
				bytes -= int64(used)
			}
		}
	})
	return bytes
}

// limit records the memory that a server uses, and returns its maxmemory. That is present unless it is off by a share
// of the machine's room, so an idle server gets no commands.
func (b *memoryBudget) limit(id shard.ID, used, present uint64, capacity int64) uint64 {
	b.used.Update(func(all *map[shard.ID]uint64) {
		if *all == nil {
			*all = map[shard.ID]uint64{}
		}
		(*all)[id] = used
	})
	room := b.available(id, capacity) - int64(used)
	wanted := max(1, int64(used)+room) // 0 would remove the limit
	tolerance := max(room/limitToleranceDivisor, minLimitTolerance)
	if off := wanted - int64(present); present != 0 && -tolerance <= off && off <= tolerance {
		return present
	}
	return uint64(wanted)
}

// reserve calls decide with the memory that the other servers use or await, and records the size that the server
// awaits. The replicas decide one at a time, so that two of them cannot count on the same room.
func (b *memoryBudget) reserve(id shard.ID, decide func(others int64) (awaitedBytes int64)) {
	b.awaited.Update(func(awaited *map[shard.ID]int64) {
		var others int64
		b.used.Update(func(all *map[shard.ID]uint64) {
			for other, used := range *all {
				if other != id {
					others += max(int64(used), (*awaited)[other])
				}
			}
		})
		if *awaited == nil {
			*awaited = map[shard.ID]int64{}
		}
		(*awaited)[id] = decide(others)
	})
}

// release ends the reservation of a server.
func (b *memoryBudget) release(id shard.ID) {
	b.awaited.Update(func(all *map[shard.ID]int64) { delete(*all, id) })
}

// forget is called when a copy is dropped.
func (b *memoryBudget) forget(id shard.ID) {
	b.release(id)
	b.used.Update(func(all *map[shard.ID]uint64) { delete(*all, id) })
}

// sharesMemory reports whether the servers get their maxmemory from a memoryBudget.
func (s *settings) sharesMemory() bool {
	_, isSet := s.parameters["maxmemory"]
	return s.Cluster && !isSet
}

// shareMemory updates the maxmemory of a server whose state is i, if the settings leave that to the agent.
func (d *driver) shareMemory(ctx context.Context, i info) error {
	if !d.machine.settings.Load().sharesMemory() {
		return nil
	}
	present := i.number("maxmemory")
	wanted := d.machine.budget.limit(d.server.Shard, i.countedMemory(), present, d.machine.memory)
	if wanted == present || !d.updating.TryAcquire(1) { // the next observation tries again
		return nil
	}
	defer d.updating.Release(1)
	if !d.machine.settings.Load().sharesMemory() { // the operator's value may be in force already
		return nil
	}
	_, err := d.local.do(ctx, "CONFIG", "SET", "maxmemory", wanted)
	return err
}
