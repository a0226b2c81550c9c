package retention

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// RetentionMin and retentionMax limit the configurable retention time of automatic compaction. Ranges are checked
	// ten times per retention time, and more than ten checks per second are useless.
	RetentionMin = time.Second
	retentionMax = 100 * 365 * 24 * time.Hour
	// retentionRevisionInterval is the interval between checks if retention is configured in revisions, as in etcd.
	retentionRevisionInterval = 5 * time.Minute
	// RetentionAtOnce limits the ranges that are compacted in parallel. Each compaction takes a log entry, and none is
	// urgent.
	RetentionAtOnce = 4 // varies in [1, 4]
	// aheadSlack is how far the revisions of a healthy range may be ahead of a node's clock. The clocks of two nodes
	// may each differ by 5 s from the majority, in opposite directions.
	aheadSlack = 10 * time.Second
)
