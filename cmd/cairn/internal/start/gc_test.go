package start

import (
	"math"
	"runtime"
	"runtime/debug"
	"testing"
)

func TestHeapTarget(t *testing.T) {
	const mib, roots = 1 << 20, 2 << 20
	for live, want := range map[uint64]uint64{
		4 * mib:   64 * mib,
		20 * mib:  64 * mib,
		60 * mib:  91 * mib,
		400 * mib: 601 * mib,
	} {
		if got := live + (live+roots)*uint64(gcPercentFor(live, roots))/100; got > want || got < want-mib {
			t.Errorf("live heap of %d MiB: got a target of %d MiB, want %d", live/mib, got/mib, want/mib)
		}
	}
}

// In a burst of requests, the live heap grows while the high GOGC of the small heap still applies.
func TestHeapTargetAfterBurst(t *testing.T) {
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(-1))
	defer debug.SetGCPercent(debug.SetGCPercent(100))
	runtime.GC()
	before := readMetric("/gc/heap/live:bytes")
	setGCTarget(math.MaxInt64)
	burst := make([]byte, heapFloor)
	runtime.GC()
	if got, want := readMetric("/gc/heap/goal:bytes"), 2*before+3*heapFloor; got > want {
		t.Errorf("got a target of %d MiB, want at most %d", got>>20, want>>20)
	}
	runtime.KeepAlive(burst)
}
