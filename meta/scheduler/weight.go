package scheduler

import (
	"math"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
)

// Node weights: how much a node should hold and lead, relative to others.
//
// A node's share of replicas and bytes follows its disk size, so that disks of different sizes fill up evenly. Its
// share of leaders and load follows its number of cores. But a node can lead only ranges of which it has a replica.
// With three replicas per range, a node at twice its share of leaders already leads two thirds of its replicas. So
// updateNode caps LeadWeight at twice Weight.
//
// All schedulers, present and future, must compute the same weights, or they would move replicas back and forth. So
// only announced sizes count, not disk usage, health or history. The ratio of a size to the median is rounded to a
// power of √2, so that disks of one kind weigh the same in spite of small differences.

// medianCapacity is the capacity of a node with weight 1. A field is 0 if no node has announced a value.
type medianCapacity struct{ disk, cpus uint64 }

// minWeight and maxWeight bound the weights, because the failure of a very heavy node would lose too many replicas at
// once.
const minWeight, maxWeight = 0.25, 4

func medianCapacityOf(records []*metapb.NodeRecord) medianCapacity {
	var disks, cpus []uint64
	for _, r := range records {
		if r.State == metapb.NodeState_NODE_STATE_LEFT || r.State == metapb.NodeState_NODE_STATE_REPLACED {
			continue
		}
		if r.DiskBytes > 0 {
			disks = append(disks, r.DiskBytes)
		}
		if r.Cpus > 0 {
			cpus = append(cpus, uint64(r.Cpus))
		}
	}
	return medianCapacity{median(disks), median(cpus)}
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
