package membership

import (
	"math"
	"time"

	"github.com/cairndb/cairn/meta/liveness"
)

// normal estimates how long the slowest hundredth of writes takes while no snapshots are moving. Moves wait while
// writes take much longer than that (policy, pause_latency).
//
// It follows the readings slowly, so that a slow minute does not become normal. But it never exceeds the slowest of the
// last readings, over normalWindow. Otherwise the latency while a store is filled, or while the node starts, would
// remain normal afterwards, and moves would not wait for anything faster.
type normal struct {
	micros float64 // 0: not known yet
	recent [normalReadings]float64
	next   int
	full   bool // recent is full
}

// normalReadings is the number of readings in normalWindow.
const normalReadings = int(normalWindow / liveness.HeartbeatInterval)

// learn adds a reading from a time without snapshots: the 99th percentile of writes in microseconds, and the time since
// the last reading.
func (n *normal) learn(micros float64, elapsed time.Duration) {
	n.recent[n.next] = micros
	n.next = (n.next + 1) % normalReadings
	n.full = n.full || n.next == 0
	if n.micros == 0 {
		n.micros = micros
		return
	}
	n.micros += (micros - n.micros) * (1 - math.Exp2(-elapsed.Seconds()/normalHalfLife.Seconds()))
	if !n.full {
		return
	}
	most := 0.0
	for _, r := range n.recent {
		most = max(most, r)
	}
	n.micros = min(n.micros, most)
}
