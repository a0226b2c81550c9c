// Package periodic schedules the periodic tasks of a node so that they run at the same moments.
//
// Waking an idle process costs far more CPU than most of these tasks. So each task runs at multiples of its interval,
// counted from an offset that depends on the node. Tasks whose intervals divide each other then share their wake-ups,
// while different nodes still send their periodic requests at different times.
package periodic

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// After returns a channel that receives once, after Delay.
func After(node base.NodeID, interval time.Duration) <-chan time.Time {
	return time.After(Delay(node, interval))
}

// Delay returns the time until the next run of a task. The interval must be positive. The result is in
// (interval/10, interval + interval/10], so a jump of the wall clock neither suspends the task nor repeats it at once.
func Delay(node base.NodeID, interval time.Duration) time.Duration {
	offset := time.Duration(base.NewRand(uint64(node)).Int63n(int64(time.Hour)))
	now := time.Now().Add(offset)
	return now.Add(interval + interval/10).Truncate(interval).Sub(now)
}
