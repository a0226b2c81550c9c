package scheduler

import (
	"math"
	"slices"

	"github.com/cairndb/cairn/allocator"
)

// Node weights: how much a node should hold and lead, relative to others.
//
// A node's share of replicas and bytes follows the size of the pools for its databases' data and memory, so that pools
// of different sizes fill up evenly. The scarcer of the two counts. Without such pools, the size of the store's disk
// counts.
//
// A node's share of leaders and load follows its number of cores. But a node can lead only ranges of which it has a
// replica. With three replicas per range, a node at twice its share of leaders already leads two thirds of its
// replicas. So updateNode caps LeadWeight at twice Weight.
//
// All schedulers, present and future, must compute the same weights, or they would move replicas back and forth. So
// only sizes count, not usage, health or history. The ratio of a size to the median is rounded to a power
// of √2, so that disks of one kind weigh the same in spite of small differences.

// medianCapacity is the capacity of a node with weight 1. A field is 0 if no node has announced a value.
type medianCapacity struct{ store, data, memory, cpus uint64 }

// minWeight and maxWeight bound the weights, because the failure of a very heavy node would lose too many replicas at
// once.
const minWeight, maxWeight = 0.25, 4

func medianCapacityOf(nodes []*node) medianCapacity {
	medianOf := func(size func(*node) uint64) uint64 {
		var known []uint64
		for _, n := range nodes {
			if size(n) > 0 && plannerState(n.record.State) != allocator.Left {
				known = append(known, size(n))
			}
		}
		return median(known)
	}
	return medianCapacity{
		store:  medianOf(func(n *node) uint64 { return n.record.DiskBytes }),
		data:   medianOf(func(n *node) uint64 { return n.capacityFor(allocator.UseData) }),
		memory: medianOf(func(n *node) uint64 { return n.capacityFor(useMemory) }),
		cpus:   medianOf(func(n *node) uint64 { return uint64(n.record.Cpus) }),
	}
}

// capacityFor returns the total size of the pools that have a use of the given name, in any group.
func (n *node) capacityFor(name string) (bytes uint64) {
	for _, p := range n.pools {
		if slices.ContainsFunc(p.Uses, func(u allocator.Use) bool { return u.Name == name }) {
			bytes += uint64(p.Capacity)
		}
	}
	return bytes
}

// weightOf returns allocator.Node.Weight.
func (m medianCapacity) weightOf(n *node) float64 {
	switch data, memory := n.capacityFor(allocator.UseData), n.capacityFor(useMemory); {
	case data > 0 && memory > 0:
		return min(weight(data, m.data), weight(memory, m.memory))
	case data > 0:
		return weight(data, m.data)
	case memory > 0:
		return weight(memory, m.memory)
	}
	return weight(n.record.DiskBytes, m.store)
}

// median returns the lower median. Unlike an average, it is the capacity of an actual node, which then has weight 1.
func median(values []uint64) uint64 {
	if len(values) == 0 {
		return 0
	}
	slices.Sort(values)
	return values[(len(values)-1)/2]
}

// weight returns the weight of a node with this capacity. Unknown capacities weigh one.
func weight(capacity, medianCapacity uint64) float64 {
	if capacity == 0 || medianCapacity == 0 {
		return 1
	}
	halves := math.Round(2 * math.Log2(float64(capacity)/float64(medianCapacity)))
	return min(max(math.Exp2(halves/2), minWeight), maxWeight)
}
