package shardtest

import "time"

const (
	// checkTimeout limits a check: many times its duration on a loaded machine.
	checkTimeout = time.Minute
	// refusalWait is how long a call gets that must not succeed. On a slow machine a check may miss a flaw, but never
	// reports a false one.
	refusalWait = 200 * time.Millisecond
	// pollInterval is the time between two calls of Status.
	pollInterval = 5 * time.Millisecond
)
