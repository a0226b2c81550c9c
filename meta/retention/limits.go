package retention

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// RetentionMin and retentionMax limit the configurable retention time of automatic compaction. It runs ten times
	// per retention time, and more than ten runs per second are useless. retentionRevisionInterval is its interval if
	// retention is configured in revisions, as in etcd. RetentionAtOnce limits the ranges compacted in parallel: each
	// takes a log entry, and none is urgent.
	RetentionMin              = time.Second
	retentionMax              = 100 * 365 * 24 * time.Hour
	retentionRevisionInterval = 5 * time.Minute
	RetentionAtOnce           = 4
	// aheadSlack is how far the revisions of a healthy range may be ahead of a node's clock: two clocks may each be 5 s
	// from the majority's.
	aheadSlack = 10 * time.Second
)
