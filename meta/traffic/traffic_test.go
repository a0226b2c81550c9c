package traffic_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/traffic"
)

func TestMeterTurnsReadingsIntoSamples(t *testing.T) {
	type readings = []traffic.Counters
	waiting := traffic.Counters{Requests: 10, Micros: 5000, InFlight: 2}
	for _, c := range []struct {
		name     string
		readings readings
		want     string // for each reading: errors/requests:latency, or - without a sample
	}{
		{"requests end", readings{{Requests: 5}, {Requests: 15, Errors: 1, Micros: 20_000}}, "- 1/10:2ms"},
		{"idle", readings{{Requests: 5}, {Requests: 5, Micros: 900}, {Requests: 6, Micros: 1000}}, "- - 0/1:100µs"},
		{"a new series", readings{{}, {Series: 1, Requests: 9}, {Series: 1, Requests: 10}}, "- - 0/1:0s"},
		{"a counter falls", readings{{Requests: 5, Micros: 9}, {Requests: 6}}, "- -"},
		{"a reading arrives twice", readings{{}, waiting, waiting, {Requests: 30, Micros: 15_000}},
			"- 0/10:500µs - 0/20:500µs"},
		{"a lock", readings{waiting, waiting, waiting, waiting}, "- - 0/0:2s 0/0:3s"},
		{"a request after a long pause", readings{{}, {}, {}, {InFlight: 1}, {InFlight: 1}}, "- - - - -"},
		{"more errors than requests", readings{{}, {Requests: 1, Errors: 3}}, "- 1/1:0s"},
	} {
		var m traffic.Meter
		var got []string
		for i, reading := range c.readings {
			text := "-"
			if s, ok := m.Observe(base.Instant(time.Duration(i)*time.Second), reading); ok {
				text = fmt.Sprintf("%d/%d:%s", s.Errors, s.Requests, s.Latency)
			}
			got = append(got, text)
		}
		if strings.Join(got, " ") != c.want {
			t.Errorf("%s: got %v, want %s", c.name, got, c.want)
		}
	}
}

// steady returns seconds in each of which a number of requests take the same time.
func steady(seconds int, requests, errors uint64, latency time.Duration) []traffic.Sample {
	busy := float64(requests) * latency.Seconds()
	return slices.Repeat([]traffic.Sample{{Requests: requests, Errors: errors, Latency: latency, Busy: busy}}, seconds)
}

// The latencies were measured with PostgreSQL and Valkey. docs/design/rollouts.md lists some of them.
func TestOnlyHarmDoubles(t *testing.T) {
	const µs = time.Microsecond
	usual := steady(10, 40, 0, 300*µs)
	for _, c := range []struct {
		name          string
		before, after []traffic.Sample
		want          bool
	}{
		{"no index scans", usual, steady(10, 190, 0, 13_000*µs), true},
		{"a delay of commits", usual, steady(10, 40, 0, 9000*µs), true},
		{"a lock", usual, slices.Repeat([]traffic.Sample{{Latency: 2 * time.Second, Busy: 4}}, 8), true},
		{"one analytic query", usual, append(steady(9, 40, 0, 300*µs), steady(1, 41, 0, 220_000*µs)...), false},
		{"two reports a second", usual, steady(10, 42, 0, 1800*µs), false},
		{"saturation", usual, steady(10, 9000, 0, 400*µs), false},
		{"a busy server slows down below the floor", steady(10, 40_000, 0, 23*µs), steady(10, 3800, 0, 257*µs), true},
		{"a busy server becomes idle", steady(10, 40_000, 0, 23*µs), steady(10, 5, 0, 451*µs), false},
		{"a tenth fails", usual, steady(10, 40, 4, 300*µs), true},
		{"a few fail", usual, steady(10, 1000, 15, 300*µs), false},
		{"all fail instead of most", steady(10, 40, 24, 300*µs), steady(10, 40, 40, 300*µs), true},
		{"no requests before", nil, usual, false},
	} {
		before, after := traffic.Summarize(c.before), traffic.Summarize(c.after)
		if got := max(after.Slowdown(before), after.ErrorGrowth(before)); got > 2 != c.want {
			t.Errorf("%s: got the factor %.1f, want more than 2: %t", c.name, got, c.want)
		}
	}
}

func TestMergeWeighsStoragesByTheirRequests(t *testing.T) {
	stalled := traffic.Sample{Latency: 9 * time.Second, Busy: 1}
	got := traffic.Merge([]traffic.Sample{
		{Requests: 30, Latency: time.Millisecond, Busy: 0.03},
		{Requests: 10, Errors: 2, Latency: 5 * time.Millisecond, Busy: 0.05},
		stalled,
	})
	if want := (traffic.Sample{Requests: 40, Errors: 2, Latency: 2 * time.Millisecond, Busy: 0.05}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
	if got := traffic.Merge([]traffic.Sample{stalled}); got != stalled {
		t.Errorf("got %+v, want %+v", got, stalled)
	}
}
