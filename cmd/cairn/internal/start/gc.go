package start

import (
	"runtime"
	"runtime/debug"
	"runtime/metrics"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/memory"
)

// The garbage collector runs when the heap has grown by gcPercent, because a node runs next to a database and should be
// small: with a million keys and under load, Go's default of 100 % took 30 MB more. The collector does not run while
// the heap is below heapFloor, because a small heap would be collected dozens of times a second.
const (
	gcPercent = 50
	heapFloor = 64 << 20
)

// softLimitPercent is the share of the cgroup or the machine at which the collector runs regardless of gcPercent. The
// rest is for the program's code, the kernel's buffers, and what is allocated during a collection.
const softLimitPercent = 70

// limitMemory configures the garbage collector, and returns the memory of the node. startsDatabase is set if the node
// starts a database, which then runs in the same cgroup.
func limitMemory(e cli.Env, startsDatabase bool) memory.Limit {
	limits := memory.OfProcess()
	if e.Getenv("GOMEMLIMIT") == "" {
		limits.Runtime = memory.Unlimited // paceGC may have set it for another node in this process
	}
	soft := int64(limits.Runtime)
	if hard := min(limits.Cgroup, limits.Machine); limits.Runtime >= hard && hard != memory.Unlimited {
		soft = int64(hard) / 100 * softLimitPercent
		debug.SetMemoryLimit(soft)
	}
	if e.Getenv("GOGC") == "" {
		paceGC(soft)
	}
	if startsDatabase && limits.Runtime == memory.Unlimited {
		return limits.Shared()
	}
	return limits.Dedicated()
}

// paceGC sets the collector's target now, and again after each collection. memoryLimit is the soft limit.
func paceGC(memoryLimit int64) {
	setGCTarget(memoryLimit)
	// The next collection frees this object and calls paceGC. The object is a pointer, because the runtime may batch
	// tiny objects without pointers, which would delay the cleanup.
	runtime.AddCleanup(new(*byte), paceGC, memoryLimit)
}

// setGCTarget sets GOGC for the present live heap. For a small heap, GOGC is over 1,000. During a burst of requests,
// the heap may grow a lot before setGCTarget runs again, and such a high GOGC would then let it grow tenfold more. So
// setGCTarget also sets a memory limit whenever it raises GOGC.
func setGCTarget(memoryLimit int64) {
	roots := readMetric("/gc/scan/stack:bytes") + readMetric("/gc/scan/globals:bytes")
	percent := gcPercentFor(readMetric("/gc/heap/live:bytes"), roots)
	if percent > gcPercent {
		idle := readMetric("/memory/classes/heap/released:bytes") + readMetric("/memory/classes/heap/free:bytes")
		used := readMetric("/memory/classes/total:bytes") - idle // the total never decreases, so it is read last
		memoryLimit = min(memoryLimit, int64(used)+2*heapFloor)
	}
	debug.SetGCPercent(percent)
	debug.SetMemoryLimit(memoryLimit)
}

func readMetric(name string) uint64 {
	sample := []metrics.Sample{{Name: name}}
	metrics.Read(sample)
	return sample[0].Value.Uint64()
}

// gcPercentFor returns the GOGC for a live heap and its roots. Go's target is live + (live+roots) * GOGC/100, and at
// least 4 MiB * GOGC/100.
func gcPercentFor(live, roots uint64) int {
	room := heapFloor - min(live, heapFloor)
	return max(gcPercent, int(100*room/max(live+roots, 4<<20)))
}
