package change

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// DecideAsks limits the concurrent requests of a scheduler. DecideAskTimeout limits each of them: longer than an
	// election. A node that does not answer occupies one of them that long.
	DecideAsks       = 64
	DecideAskTimeout = 2 * time.Second
	// CaughtUpEntries is the maximum lag of a learner, in log entries, at its promotion: a fraction of a second of
	// writes at full load, so that commits that depend on it do not wait longer.
	CaughtUpEntries = 1000
	// AssignTimeout is how long an assignment remains valid without renewal. It limits the influence of a failed
	// scheduler, and is longer than an election of the range. AssignRenew leaves time for three attempts.
	AssignTimeout = 5 * time.Second
	AssignRenew   = 1500 * time.Millisecond
)
