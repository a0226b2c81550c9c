package logqueue

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// maxRecords limits the queue to about 10 MB. It holds the burst of a node that takes over 10,000 shards.
	maxRecords = 20_000
	// flushTimeout is how long a blocked log delays an exit. A working log accepts a full queue in a fraction of it.
	flushTimeout = 3 * time.Second
)
