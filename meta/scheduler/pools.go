package scheduler

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// This file converts what nodes report about their pools, and leaders about the needs of their shards.

// useMemory equals shard.UseMemory.
const useMemory = "memory"

// Pools returns the pools of a node, that of the store first. Reports with equal IDs become one pool. Each report of a
// disk describes the whole disk, so the last one counts, which is fresher than the store's. Each report of memory has
// only the promises of one storage, so these add up.
func Pools(load *metapb.NodeLoad) (pools []allocator.Pool) {
	add := func(use allocator.Use, m *metapb.Pool) {
		if m.GetCapacity() <= 0 {
			return
		}
		id := cmp.Or(m.Id, use.String())
		i := slices.IndexFunc(pools, func(p allocator.Pool) bool { return p.ID == id })
		if i < 0 {
			i = len(pools)
			pools = append(pools, allocator.Pool{ID: id, Promised: use.Name == useMemory})
		}
		p := &pools[i]
		if !p.Promised {
			p.Used = 0
		}
		p.Uses, p.Capacity, p.Used = append(p.Uses, use), m.Capacity, p.Used+max(0, m.Used)
	}
	add(allocator.Use{}, load.GetStore())
	for _, storage := range load.GetStorages() {
		for _, name := range slices.Sorted(maps.Keys(storage.GetPools())) {
			add(allocator.Use{Group: storage.Group, Name: name}, storage.Pools[name])
		}
	}
	return pools
}

// FullestDisk returns the disk with the highest share in use, or nil if none is measured.
func FullestDisk(pools []allocator.Pool) (fullest *allocator.Pool) {
	for i := range pools {
		if p := &pools[i]; !p.Promised && (fullest == nil || p.Percent() > fullest.Percent()) {
			fullest = p
		}
	}
	return fullest
}

// NeedsOf converts bytes by use to needs, which are sorted by use.
func NeedsOf[Use ~string](bytes map[Use]int64) (needs []allocator.Need) {
	for use, n := range bytes {
		needs = append(needs, allocator.Need{Use: string(use), Bytes: max(0, n)})
	}
	slices.SortFunc(needs, func(a, b allocator.Need) int { return cmp.Compare(a.Use, b.Use) })
	return needs
}

// NeedsOfShard returns the needs that a storage reports for a shard. If it reports none, a copy needs the shard's size.
func NeedsOfShard[Use ~string](bytes int64, reported map[Use]int64) []allocator.Need {
	if len(reported) == 0 {
		return []allocator.Need{{Use: allocator.UseData, Bytes: bytes}}
	}
	return NeedsOf(reported)
}

// NeedsToProto reverses NeedsOf.
func NeedsToProto(needs []allocator.Need) (bytes map[string]int64) {
	if len(needs) > 0 {
		bytes = make(map[string]int64, len(needs))
	}
	for _, need := range needs {
		bytes[need.Use] = need.Bytes
	}
	return bytes
}

// NeedsDiffer reports whether a leader should report its shard's new needs.
func NeedsDiffer(reported, now []allocator.Need) bool {
	differs := func(from, to []allocator.Need) bool {
		return slices.ContainsFunc(from, func(a allocator.Need) bool {
			var other int64
			if i := slices.IndexFunc(to, func(b allocator.Need) bool { return b.Use == a.Use }); i >= 0 {
				other = to[i].Bytes
			}
			return a.Bytes-other >= max(needResolution, other/needDivisor)
		})
	}
	return differs(reported, now) || differs(now, reported)
}

// updatePools adopts the pools of the node's latest heartbeat. It keeps the last known pools of a node or a storage
// that reports none now, because a restart neither frees space nor changes a weight.
func (n *node) updatePools() {
	load := n.health.GetLoad()
	known := &metapb.NodeLoad{Store: cmp.Or(load.GetStore(), n.measured.GetStore())}
	if known.Store == nil {
		known.Store = &metapb.Pool{Capacity: int64(n.record.DiskBytes)}
	}
	if load == nil {
		known.Storages = n.measured.GetStorages()
	}
	for _, storage := range load.GetStorages() {
		for _, earlier := range n.measured.GetStorages() {
			if len(storage.Pools) == 0 && earlier.Group == storage.Group {
				storage = earlier
			}
		}
		known.Storages = append(known.Storages, storage)
	}
	n.measured, n.pools = known, Pools(known)
}

// poolsAlike reports whether the planner would treat two reports alike. Usage changes constantly, so a difference of up
// to 1 % of a pool is ignored.
func poolsAlike(a, b []allocator.Pool) bool {
	return slices.EqualFunc(a, b, func(x, y allocator.Pool) bool {
		near := func(m, n int64) bool { return max(m-n, n-m) <= x.Capacity/100 }
		return x.ID == y.ID && slices.Equal(x.Uses, y.Uses) && near(x.Capacity, y.Capacity) && near(x.Used, y.Used)
	})
}

// whyOutgrown explains why a node has refused the copy of a shard that has grown since the decision, or returns "".
// Waiting does not help then, and the planner can choose another node.
func (s *Scheduler) whyOutgrown(e *entry, r *rangeInfo) string {
	if r.desc.Shard == nil || e.assignment.lastSent != 0 || !NeedsDiffer(e.plannedNeeds, r.needs) {
		return ""
	}
	demand := allocator.Demand{Group: r.desc.Shard.Group, Bytes: r.bytes, Needs: r.needs}
	for _, id := range e.decision.Adds {
		request, n := e.reservations[id], s.nodes[id]
		if request == nil || request.refused == "" || n == nil || e.decision.KindOn(id) == allocator.Witness {
			continue
		}
		for i := range n.pools {
			if lack := n.pools[i].Lack(demand, 0 /* reserved */); lack != "" {
				return fmt.Sprintf("%s %s", id, lack)
			}
		}
	}
	return ""
}

// awaitReports notes that the nodes of a decision that has ended will soon report its effect on their pools.
func (s *Scheduler) awaitReports(d *allocator.Decision) {
	for _, id := range slices.Concat(d.Adds, d.Removes) {
		if n := s.nodes[id]; n != nil {
			n.poolsCurrentAt = s.now.Add(poolReportDelay)
		}
	}
}

// trustReportIfDue ends the planner's corrections of a node's pools, once the node has had the time to report.
func (s *Scheduler) trustReportIfDue(id base.NodeID) {
	if n := s.nodes[id]; n.poolsCurrentAt != 0 && s.now >= n.poolsCurrentAt {
		n.poolsCurrentAt = 0
		s.snap.TrustReport(id)
	}
}
