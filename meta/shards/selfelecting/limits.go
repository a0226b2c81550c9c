package selfelecting

import "time"

// Limits and intervals, each with its reason.
const (
	// swapPatience is how long a voter stays for a successor that had caught up, and has fallen behind again. It
	// outlasts a pause or a restart of that successor.
	swapPatience = 10 * time.Second
	// The only learner of a database gives way to a waiting member after minLearnerPatience, which suffices to copy a
	// few gigabytes. The time doubles up to maxLearnerPatience.
	minLearnerPatience = time.Minute
	maxLearnerPatience = 24 * time.Hour
	// A member that is lost for the third time in a row joins again after minRejoinDelay. The delay doubles up to
	// maxRejoinDelay, until the member has lasted for rejoinMemory after the end of its delay.
	minRejoinDelay = 2 * time.Second
	maxRejoinDelay = 10 * time.Minute
	rejoinMemory   = time.Minute
)
