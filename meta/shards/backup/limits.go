package backup

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// settleTime is how long a new leader waits before it repeats the work of its predecessor. By then, a backup on
	// the former leader has either been abandoned or appeared in the repository.
	settleTime = 15 * time.Second
	// listInterval is how often a leader reads the repository, which others may change. An object store charges for
	// each request. listRetry is the interval while the repository cannot be read, or has only outdated backups.
	listInterval = 5 * time.Minute  // varies in [30 * time.Second, 5 * time.Minute]
	listRetry    = 30 * time.Second // varies in [5 * time.Second, 30 * time.Second]
	// The pause after a failed backup doubles from minRetry to maxRetry. It is never shorter than the attempt, so that
	// a repository that fills up after hours does not keep the database busy all the time.
	minRetry = time.Minute
	maxRetry = time.Hour
	// overdueAfter is how late a backup may be, in addition to twice the duration of the last full backup. That allows
	// for one interrupted attempt, and for other shards that go first.
	overdueAfter = time.Hour
	// maxClockSkew is how far in the future a backup may end, and still count. Without this limit, one backup by a node
	// with a wrong date would suspend the schedule until that date.
	maxClockSkew = time.Hour
	// maxArchiveDelay is how long a part of the log may wait for the archiver. A burst of writes drains sooner.
	maxArchiveDelay = 5 * time.Minute
)
