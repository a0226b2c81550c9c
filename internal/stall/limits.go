package stall

import "time"

const (
	// pollInterval is the longest pause between two questions about the progress. It is below the ten seconds for which
	// a node remembers that a condition has advanced.
	pollInterval = 4 * time.Second
	// minPolls is the number of questions within a short limit, so that one lost answer does not end the work.
	minPolls = 4
)
