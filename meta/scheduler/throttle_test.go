package scheduler_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/meta/traffic"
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

func TestThrottleFollowsTheTrafficOfClients(t *testing.T) {
	const mib = 1 << 20
	// at returns n seconds at 40 requests per second. The latencies are those of PostgreSQL in docs/design/rollouts.md.
	at := func(micros time.Duration, n int) []traffic.Sample {
		latency := micros * time.Microsecond
		return slices.Repeat([]traffic.Sample{{Requests: 40, Latency: latency, Busy: 40 * latency.Seconds()}}, n)
	}
	idle := make([]traffic.Sample, 3)
	stalled := slices.Repeat([]traffic.Sample{{Latency: 2 * time.Second, Busy: 4}}, 16)
	for _, c := range []struct {
		name           string
		policy         *metapb.ClusterPolicy
		quiet, copying []traffic.Sample
		want           string // MiB/s after each reading while copying; ! marks an overload
	}{
		{"no clients", nil, idle, idle, "64 64 64"},
		{"no harm below the floor", nil, at(200, 5), at(900, 8), "16 24 32 40 48 56 64 64"},
		{"a clone far below 20 ms", nil, at(1200, 5), slices.Concat(at(1200, 4), at(5400, 7), at(1200, 3)),
			"16 24 32 40 48 24 12 8 8 8 8! 8! 16 24"},
		{"one slow query", nil, at(300, 5), slices.Concat(at(300, 1), at(54000, 1), at(300, 1)), "16 24 32"},
		{"a reading that arrives twice", nil, at(300, 5), slices.Concat(at(300, 1), idle), "16 16 16 64"},
		{"writes wait for the new copy", nil, at(300, 5), stalled, "16 8 8 8 8! 8! 8! 8! 8! 8! 8! 8! 8 16 24 32"},
		{"clients arrive during the copy", nil, idle, at(3000, 4), "8 8 16 24"},
		{"a low limit", &metapb.ClusterPolicy{SnapshotBytesPerSecond: 4 * mib}, at(300, 5),
			slices.Concat(at(300, 3), at(9000, 4)), "2 3 4 4 2 1 1"},
		{"a tolerant policy", &metapb.ClusterPolicy{PauseLatencyPermille: 20000}, at(1200, 5), at(5400, 4),
			"16 24 32 40"},
	} {
		var throttle scheduler.Throttle
		for _, s := range c.quiet {
			throttle.ObserveClients(s, false /* copying */, c.policy)
		}
		var got []string
		for _, s := range c.copying {
			rate := fmt.Sprint(throttle.ObserveClients(s, true /* copying */, c.policy) / mib)
			if throttle.Overloaded() != "" {
				rate += "!"
			}
			got = append(got, rate)
		}
		if strings.Join(got, " ") != c.want {
			t.Errorf("%s: got %v MiB/s, want %s", c.name, got, c.want)
		}
	}
}
