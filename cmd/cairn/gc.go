package main

import (
	"runtime"
	"runtime/debug"
	"runtime/metrics"
)

// The garbage collector runs when the heap has grown by gcPercent, because a node runs next to a database and should be small: with a million keys
// and under load, Go's default of 100 % took 30 MB more. It does not run below heapFloor, because it would do so dozens of times a second.
const (
	gcPercent = 50
	heapFloor = 64 << 20
)

// paceGC sets the collector's target now, and again after each collection.
func paceGC() {
	samples := []metrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/gc/scan/stack:bytes"}, {Name: "/gc/scan/globals:bytes"}}
	metrics.Read(samples)
	debug.SetGCPercent(gcPercentFor(samples[0].Value.Uint64(), samples[1].Value.Uint64()+samples[2].Value.Uint64()))
	runtime.AddCleanup(new(*byte), func(struct{}) { paceGC() }, struct{}{}) // a pointer, so that it is not part of a larger allocation
}

// gcPercentFor returns the GOGC for a live heap and its roots. Go's target is live + (live+roots) * GOGC/100, and at least 4 MiB * GOGC/100.
func gcPercentFor(live, roots uint64) int {
	room := heapFloor - min(live, heapFloor)
	return max(gcPercent, int(100*room/max(live+roots, 4<<20)))
}
