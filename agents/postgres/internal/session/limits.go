package session

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// NoticeTimeout is how long a notice outlasts an agent that hangs or is cut off. It is generous, because hours of
	// copying end with the notice.
	NoticeTimeout = 30 * time.Second
	// donorReplayTimeout is how long a standby may take to replay a checkpoint before it counts as behind.
	donorReplayTimeout = 5 * time.Second
	// QueryTimeout limits connections and queries that take milliseconds on a healthy server.
	QueryTimeout = 3 * time.Second
	// LockTimeout is the lock_timeout of the sessions that monitor a server. A blocked query then fails, but the
	// session stays open.
	LockTimeout = 500 * time.Millisecond
	// maxPendingLogins limits the unanswered logins per connection string, each of which occupies a connection slot
	// while a catalog is locked. It is above one, so that a single stuck process blocks no other login.
	maxPendingLogins = 2
	// configCheckInterval lets the queries of one upkeep share a check of the configuration files. configMaxAge is how
	// long their results are kept at most. A hand-over rarely follows a change sooner.
	configCheckInterval = 20 * time.Millisecond
	configMaxAge        = 10 * time.Second
	// ReloadTimeout ends the wait for a reload that has failed, which the server only logs.
	ReloadTimeout = 2 * time.Second
)
