package change

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// MaxSchedulerRequests limits the number of concurrent requests that a scheduler sends to other nodes.
	MaxSchedulerRequests = 64 // varies in [8, 64]
	// SchedulerRequestTimeout is the timeout of each such request. It is longer than an election.
	SchedulerRequestTimeout = 2 * time.Second
	// CaughtUpEntries is the number of log entries by which a learner may lag when it is promoted. That is a fraction
	// of a second at full load, which bounds the delay of commits that need the new voter.
	CaughtUpEntries = 1000
	// AssignTimeout is how long an assignment remains valid without renewal. It limits the influence of a failed
	// scheduler, and is longer than an election of the range.
	AssignTimeout = 5 * time.Second
	// AssignRenew is the interval between renewals. It allows three attempts within AssignTimeout.
	AssignRenew = 1500 * time.Millisecond
)
