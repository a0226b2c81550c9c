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
	rate  uint64
	quiet []time.Duration // the last readings without snapshots; their median is the normal latency
}

// Observe takes a reading of the time since the previous one, ThrottleInterval: the number of writes, their 99th
// percentile, and whether the node sent or received snapshots. It returns the rate until the next reading, in bytes per
// second.
func (t *Throttle) Observe(writes uint64, p99 time.Duration, moving bool, policy *metapb.ClusterPolicy) uint64 {
	limit := cmp.Or(policy.GetSnapshotBytesPerSecond(), base.SnapshotBytesPerSecond)
	step := max(limit/throttleSteps, throttleLeast)
	switch {
	case writes < throttleWrites:
		t.rate = limit
	case !moving:
		t.quiet = append(t.quiet[max(0, len(t.quiet)+1-throttleReadings):], p99)
		t.rate = step
	case t.slowed(p99, policy):
		t.rate /= 2
	default:
		t.rate += step
	}
	t.rate = min(max(t.rate, throttleLeast), limit)
	return t.rate
}

// slowed reports whether the latency is more than halfway from the normal one to that at which moves pause.
func (t *Throttle) slowed(p99 time.Duration, policy *metapb.ClusterPolicy) bool {
	if len(t.quiet) == 0 {
		return false
	}
	normal := slices.Sorted(slices.Values(t.quiet))[(len(t.quiet)-1)/2]
	pause := normal * time.Duration(cmp.Or(policy.GetPauseLatencyPermille(), overloadedPutPermille)) / 1000
	return p99 > (normal+pause)/2
}
