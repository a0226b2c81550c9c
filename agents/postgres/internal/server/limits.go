package server

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// outputWait limits the wait for the output of a program that has ended, whose children may keep its pipes open.
	outputWait = 3 * time.Second
	// StopTimeout is how long a fast shutdown may make no progress. After that the server is killed.
	StopTimeout = 30 * time.Second
	// InspectTimeout limits one round of the checks for a takeover, and the check of a new tablespace. Both log in to
	// several standbys.
	InspectTimeout = 15 * time.Second
)
