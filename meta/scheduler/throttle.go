package scheduler

import (
	"cmp"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Throttle finds the rate at which a node can send snapshots without slowing down its writes. Like TCP, it starts low,
// adds a step while all is well, and halves the rate when it is not. The policy's snapshot_rate is the upper limit, and
// applies at once on a node with few writes. The zero value is ready for use.
type Throttle struct {
	rate     uint64
	baseline []time.Duration // the last readings without snapshots; their median is the normal latency
}

// Observe takes the measurements of the last ThrottleInterval: the number of writes, the 99th percentile of their
// latency, and whether the node sent or received snapshots. It returns the rate for the next interval, in bytes per
// second.
func (t *Throttle) Observe(writes uint64, p99 time.Duration, moving bool, policy *metapb.ClusterPolicy) uint64 {
	limit := cmp.Or(policy.GetSnapshotBytesPerSecond(), base.SnapshotBytesPerSecond)
	step := max(limit/throttleSteps, throttleMinRate)
	switch {
	case writes < throttleWrites:
		t.rate = limit
	case !moving:
		t.baseline = append(t.baseline[max(0, len(t.baseline)+1-throttleReadings):], p99)
		t.rate = step
	case t.slowed(p99, policy):
		t.rate /= 2
	default:
		t.rate += step
	}
	t.rate = min(max(t.rate, throttleMinRate), limit)
	return t.rate
}

// slowed reports whether p99 > (normal latency + latency at which moves pause) / 2.
func (t *Throttle) slowed(p99 time.Duration, policy *metapb.ClusterPolicy) bool {
	if len(t.baseline) == 0 {
		return false
	}
	normal := slices.Sorted(slices.Values(t.baseline))[(len(t.baseline)-1)/2]
	pause := normal * time.Duration(cmp.Or(policy.GetPauseLatencyPermille(), overloadedPutPermille)) / 1000
	return p99 > (normal+pause)/2
}
