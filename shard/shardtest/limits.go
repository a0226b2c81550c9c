package shardtest

import "time"

const (
	// checkTimeout limits one check. It is many times what a check takes on a loaded machine.
	checkTimeout = time.Minute
	// refusalWait is how long a check waits for a call that must not succeed. On a slow machine the check may miss a
	// bug, but it never fails a correct database.
	refusalWait = 200 * time.Millisecond
	// pollInterval is the time between two calls of Status.
	pollInterval = 5 * time.Millisecond
)
