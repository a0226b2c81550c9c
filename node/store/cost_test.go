package store

import (
	"runtime"
	"runtime/debug"
	"slices"
	"testing"

	"github.com/cairndb/cairn/internal/assert"
)

// putCost is what a put costs on three nodes together.
type putCost struct{ messages, passes, syncs, diskBytes, allocations, heapBytes float64 }

func (c *steppedCluster) cost() putCost {
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	total := putCost{messages: float64(c.messages), allocations: float64(m.Mallocs), heapBytes: float64(m.TotalAlloc)}
	for _, s := range c.stores {
		total.passes += float64(s.workers[0].passes.Load())
		total.syncs += float64(s.eng.Metrics().Syncs)
		total.diskBytes += float64(s.eng.Metrics().BytesWritten)
	}
	return total
}

// The duration of a put varies too much for a test. So this test counts the resources that puts use, which are stable
// with a fixed clock and 64 concurrent puts of 128 bytes. The limits are 3 % above the counts, and 10 % for the heap,
// which depends on when pools are emptied. The bytes on disk include the zeros with which new segments grow.
func TestCostOfAPut(t *testing.T) {
	const puts = 6400
	for ranges, limit := range map[int]putCost{
		1:   {messages: 0.098, passes: 0.195, syncs: 0.049, diskBytes: 2010, allocations: 46, heapBytes: 6800},
		200: {messages: 5.39, passes: 0.311, syncs: 0.097, diskBytes: 2360, allocations: 320, heapBytes: 18_600},
	} {
		c := newSteppedCluster(t, ranges)
		c.puts(puts/4, ranges)
		before := c.cost()
		c.puts(puts, ranges)
		after := c.cost()
		check := func(what string, total, limit float64) {
			t.Logf("%d ranges: %.3f %s", ranges, total/puts, what)
			if total/puts > limit {
				t.Errorf(
					"%d ranges: a put takes %.3f %s, want at most %g: find the cause with BenchmarkPutsOverRanges, or raise the limit and say why",
					ranges, total/puts, what, limit)
			}
		}
		check("Raft messages", after.messages-before.messages, limit.messages)
		check("passes of the loops", after.passes-before.passes, limit.passes)
		check("syncs", after.syncs-before.syncs, limit.syncs)
		check("bytes on disk", after.diskBytes-before.diskBytes, limit.diskBytes)
		if build, _ := debug.ReadBuildInfo(); !assert.Expensive &&
			!slices.Contains(build.Settings, debug.BuildSetting{Key: "-race", Value: "true"}) {
			check("allocations", after.allocations-before.allocations, limit.allocations)
			check("bytes of heap", after.heapBytes-before.heapBytes, limit.heapBytes)
		}
	}
}
