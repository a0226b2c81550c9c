package membership

import (
	"math"
	"time"

	"github.com/cairndb/cairn/meta/liveness"
)

// normalLatency estimates the 99th percentile of the write latency while no snapshots are moving. Moves wait while
// writes take much longer than that (see the policy pause_latency).
//
// The estimate follows the readings slowly, so that a slow minute does not become normal. But it never exceeds the
// slowest of the last readings, over normalWindow. Without that cap, the high latency during a bulk load or a start
// would count as normal long afterwards, and moves would pause too late.
type normalLatency struct {
	micros float64 // 0: not known yet
	recent [normalReadings]float64
	next   int
	full   bool // recent is full
}

// normalReadings is the number of readings in normalWindow.
const normalReadings = int(normalWindow / liveness.HeartbeatInterval)

// learn adds a reading from a time without snapshots: the 99th percentile of writes in microseconds, and the time since
// the last reading.
func (n *normalLatency) learn(micros float64, elapsed time.Duration) {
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
	slowest := 0.0
	for _, r := range n.recent {
		slowest = max(slowest, r)
	}
	n.micros = min(n.micros, slowest)
}
