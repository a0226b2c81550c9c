package scheduler

import (
	"math"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
)

// Node weights: how much a node should hold and lead, relative to others.
//
// Replicas and bytes depend on disk sizes, so that disks of different sizes fill up evenly. Leaders and their load
// depend on cores. But a node can lead only what it holds. With three replicas per range, a node at twice its share of
// leaders leads two thirds of its replicas. So updateNode caps LeadWeight at twice Weight.
//
// All schedulers, present and future, must compute the same weights, or they would move replicas back and forth. So
// only announced sizes count, not disk usage, health or history. They are compared with the median in steps of half a
// doubling, so that disks of one kind weigh the same in spite of small differences.

// medianCapacity is a node of weight one. 0 if no node announced a size.
type medianCapacity struct{ disk, cpus uint64 }

// minWeight and maxWeight limit the difference: losing a very heavy node would lose too much at once.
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

// median returns the lower median, so that equal nodes weigh one.
func median(of []uint64) uint64 {
	if len(of) == 0 {
		return 0
	}
	slices.Sort(of)
	return of[(len(of)-1)/2]
}

// weight returns the weight of a node with this capacity. Unknown capacities weigh one.
func weight(has, medianCapacity uint64) float64 {
	if has == 0 || medianCapacity == 0 {
		return 1
	}
	halves := math.Round(2 * math.Log2(float64(has)/float64(medianCapacity)))
	return min(max(math.Exp2(halves/2), minWeight), maxWeight)
}
