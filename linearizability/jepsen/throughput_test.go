package jepsen

import (
	"math"
	"testing"
	"time"

	"github.com/cairndb/cairn/linearizability"
)

func TestMeter(t *testing.T) {
	start := time.Unix(1000, 0)
	m := newMeter(start)
	for i := range 1000 { // 500 per second for two seconds, one in 50 slow
		took := time.Millisecond
		if i%50 == 0 {
			took = 80 * time.Millisecond
		}
		m.record(start.Add(time.Duration(i)*2*time.Millisecond), took, linearizability.OK)
	}
	m.record(start.Add(time.Second), time.Second, linearizability.Failed)
	m.record(start.Add(time.Second), time.Second, linearizability.Unknown)

	for _, c := range []struct {
		from, to time.Duration
		want     float64
	}{
		{0, 2 * time.Second, 500},
		{100 * time.Millisecond, 1200 * time.Millisecond, 500}, // within buckets
		{1500 * time.Millisecond, 2500 * time.Millisecond, 250},
		{3 * time.Second, 4 * time.Second, 0},
		{time.Second, time.Second, 0},
	} {
		if got := m.rateBetween(c.from, c.to); math.Abs(got-c.want) > 1 {
			t.Errorf("between %s and %s: got %.1f per second, want %.1f", c.from, c.to, got, c.want)
		}
	}
	points := m.points(100)
	if len(points) != 4 || points[1].At != 0.75 || points[1].Rate != 500 {
		t.Errorf("got points %+v", points)
	}
	for _, p := range points {
		if p.P99 < 80 || p.P99 > 80*1.19 {
			t.Errorf("p99 at %.2f: got %.1f ms, want 80 to 95", p.At, p.P99)
		}
	}
	if coarse := m.points(2); len(coarse) != 2 || coarse[0].Rate != 500 || coarse[0].At != 0.5 {
		t.Errorf("got coarse points %+v", coarse)
	}
	if none := newMeter(start).points(10); len(none) != 0 {
		t.Errorf("empty meter: got points %v", none)
	}
}

func TestLatencySteps(t *testing.T) {
	for d := time.Microsecond; d < time.Minute; d = d*5/4 + 1 {
		s := latencyStep(d)
		if up := latencyOf(s); up < d || d > minLatency && float64(up) > 1.2*float64(d) {
			t.Errorf("latency %s: got step %s", d, up)
		}
	}
	if latencyStep(time.Hour) != latencySteps-1 {
		t.Error("latency of an hour is not in the last step")
	}
}
