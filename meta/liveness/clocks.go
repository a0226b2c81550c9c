package liveness

import (
	"maps"
	"slices"
	"time"
)

// WrongClocks returns the nodes whose wall clocks are wrong, each with its offset from the median clock, rounded to
// seconds. The readings are Unix microseconds, or 0 if unknown, and were all taken within the duration window. A clock
// is wrong if |offset| > window + clockTolerance.
//
// The result is for operators only: no decision about a node depends on its wall clock.
func WrongClocks(readings map[uint64]int64, window time.Duration) map[uint64]time.Duration {
	known := slices.DeleteFunc(slices.Sorted(maps.Values(readings)), func(t int64) bool { return t == 0 })
	wrong := map[uint64]time.Duration{}
	for node, t := range readings {
		if t == 0 {
			continue
		}
		median := time.UnixMicro(known[(len(known)-1)/2])
		if offset := time.UnixMicro(t).Sub(median); offset.Abs() > window+clockTolerance {
			wrong[node] = offset.Round(time.Second)
		}
	}
	return wrong
}
