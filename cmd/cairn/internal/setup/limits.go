package setup

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// slowSync is the time of a sync above which a disk limits each client to 20 commits per second. syncSamples are
	// enough for a median that one stall does not move.
	slowSync    = 50 * time.Millisecond
	syncSamples = 5
	// clockTolerance is above the error of a comparison of clocks by HTTP's Date header, which has whole seconds.
	clockTolerance = 2 * time.Second
	// neighborTimeout is how long a machine in the same subnet may take to answer. It allows for one lost packet.
	neighborTimeout = 1500 * time.Millisecond
)
