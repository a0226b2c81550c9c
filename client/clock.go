package client

import "time"

// instant is a point in time, with a monotonic and a wall clock reading.
type instant struct{ time time.Time }

func now() instant { return instant{time.Now()} }

// since returns the time elapsed since i, by the monotonic or the wall clock, whichever advanced further. The monotonic
// clock may stop while the machine sleeps, and the wall clock may be set back.
func since(i instant) time.Duration {
	n := time.Now()
	return max(n.Sub(i.time), n.Round(0).Sub(i.time.Round(0)))
}

// after returns a channel that receives once after d, and a function that stops the timer.
func after(d time.Duration) (c <-chan time.Time, stop func() bool) {
	t := time.NewTimer(d)
	return t.C, t.Stop
}

// afterFunc calls f in a new goroutine after d, unless stop is called before.
func afterFunc(d time.Duration, f func()) (stop func() bool) { return time.AfterFunc(d, f).Stop }
