package liveness

import (
	"maps"
	"slices"
	"time"
)

// WrongClocks returns, by node, how far a wall clock is ahead of the median of all, in whole seconds. The readings are
// Unix microseconds, or 0 if unknown, and were all taken within the window. A clock is wrong if neither the window nor
// clockTolerance explains its offset.
//
// The result is for operators only: no decision about a node depends on its wall clock.
func WrongClocks(readings map[uint64]int64, window time.Duration) map[uint64]time.Duration {
	known := slices.DeleteFunc(slices.Sorted(maps.Values(readings)), func(t int64) bool { return t == 0 })
	wrong := map[uint64]time.Duration{}
	for node, t := range readings {
		if t == 0 {
			continue
		}
		if offset := time.UnixMicro(t).
			Sub(time.UnixMicro(known[(len(known)-1)/2])); offset.Abs() > window+clockTolerance {
			wrong[node] = offset.Round(time.Second)
		}
	}
	return wrong
}
