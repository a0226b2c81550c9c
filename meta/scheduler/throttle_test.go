package scheduler_test

import (
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/scheduler"
)

func TestThrottleFollowsTheLatencyOfWrites(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct {
		name          string
		policy        *metapb.ClusterPolicy
		writes        uint64
		quiet, moving []time.Duration // p99 in ms, without and then with snapshots
		want          []uint64        // MiB/s after the last quiet reading and each later one
	}{
		{"no harm", nil, 500, []time.Duration{10}, slices.Repeat([]time.Duration{12}, 8),
			[]uint64{8, 16, 24, 32, 40, 48, 56, 64, 64}},
		{"harm", nil, 500, []time.Duration{10}, []time.Duration{10, 10, 10, 16, 16, 16, 10},
			[]uint64{8, 16, 24, 32, 16, 8, 8, 16}},
		{"an earlier peak is not normal", nil, 500, []time.Duration{90, 90, 90, 90, 10, 10, 10},
			[]time.Duration{20}, []uint64{8, 8}},
		{"few writes", nil, 99, []time.Duration{10}, []time.Duration{90}, []uint64{64, 64}},
		{"a low limit", &metapb.ClusterPolicy{SnapshotBytesPerSecond: mib}, 500,
			[]time.Duration{10}, []time.Duration{10, 90}, []uint64{1, 1, 1}},
		{"a tolerant policy", &metapb.ClusterPolicy{PauseLatencyPermille: 9000}, 500,
			[]time.Duration{10}, []time.Duration{50, 51}, []uint64{8, 16, 8}},
	} {
		var throttle scheduler.Throttle
		var got []uint64
		for i, ms := range slices.Concat(c.quiet, c.moving) {
			got = append(got, throttle.Observe(c.writes, ms*time.Millisecond, i >= len(c.quiet), c.policy)/mib)
		}
		got = got[len(c.quiet)-1:]
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: got %v MiB/s, want %v", c.name, got, c.want)
		}
	}
}
