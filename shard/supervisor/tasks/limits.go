package tasks

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// Tick is the interval at which the agent looks at a healthy server. The death of a primary is noticed at once.
	Tick = 250 * time.Millisecond
	// UpkeepInterval is the interval of work that is not urgent, such as settings and restarts.
	UpkeepInterval = time.Second
	// pollMin is the shortest interval at which the agent polls a server for a change. The interval grows to a tenth of
	// the time waited, and at most to Tick.
	pollMin = 2 * time.Millisecond
	// minBackoff and maxBackoff limit the pause between clones or restarts that do not help. Each clone
	// costs the primary a checkpoint or a snapshot.
	minBackoff = 5 * time.Second
	maxBackoff = 2 * time.Minute
)
