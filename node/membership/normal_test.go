package membership

import (
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/scheduler"
)

// after adds the readings of a period in which the latency of writes is put.
func (n *normalLatency) after(d time.Duration, put time.Duration) {
	for range int(d / liveness.HeartbeatInterval) {
		n.learn(float64(put.Microseconds()), liveness.HeartbeatInterval)
	}
}

// overloaded reports whether moves wait while the latency of writes is put, under the default policy.
func (n *normalLatency) overloaded(put time.Duration) bool {
	return scheduler.Overloaded(nil, &metapb.NodeLoad{
		PutMicros:       put.Microseconds(),
		PutNormalMicros: int64(n.micros),
	}) != ""
}

// While a store is filled, writes are far slower. Soon after that, the threshold follows the usual latency again.
func TestOverloadAfterBulkLoad(t *testing.T) {
	var n normalLatency
	n.after(2*time.Minute, 500*time.Millisecond)
	n.after(normalWindow, 15*time.Millisecond)
	if n.overloaded(29 * time.Millisecond) {
		t.Errorf("overloaded with writes of 29 ms, and %.0f µs as normal; want moves to continue", n.micros)
	}
	if !n.overloaded(31 * time.Millisecond) {
		t.Errorf("not overloaded with writes of 31 ms, and %.0f µs as normal; want moves to wait", n.micros)
	}
}

// Slow writes become normal only if they stay slow.
func TestNormalFollowsLastingChange(t *testing.T) {
	var n normalLatency
	n.after(5*time.Minute, 15*time.Millisecond)
	n.after(time.Minute, 60*time.Millisecond)
	if !n.overloaded(60 * time.Millisecond) {
		t.Errorf("not overloaded after a minute of slow writes, with %.0f µs as normal; want moves to wait", n.micros)
	}
	n.after(time.Hour, 60*time.Millisecond)
	if n.overloaded(60 * time.Millisecond) {
		t.Errorf("overloaded after an hour of slow writes, with %.0f µs as normal; want moves to continue", n.micros)
	}
}

// The normal latency lies between the lowest and the highest reading, and not above the highest of the last minute.
func TestNormalIsBounded(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var n normalLatency
		readings := rapid.SliceOfN(rapid.Float64Range(1, 1e6), 1, 4*normalReadings).Draw(t, "readings")
		least, most := readings[0], 0.0
		for i, r := range readings {
			n.learn(r, liveness.HeartbeatInterval)
			least, most = min(least, r), max(most, r)
			last := 0.0
			for _, r := range readings[max(0, i+1-normalReadings) : i+1] {
				last = max(last, r)
			}
			if n.micros < least-1e-6 || n.micros > most+1e-6 || i+1 >= normalReadings && n.micros > last {
				t.Fatalf("after %d readings: got %f, want it between %f and %f, and up to %f",
					i+1, n.micros, least, most, last)
			}
		}
	})
}
