package traffic

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// minStall is how long requests must wait, while none ends, before that counts as slow. It spans more than two
	// readings, because a cache between the database and the Meter may deliver one reading twice.
	minStall = 1500 * time.Millisecond
	// Latencies and error shares below these floors count as equal: clients do not notice the difference, and the
	// latency of a nearly idle server varies by a factor of twenty.
	latencyFloor = time.Millisecond
	errorFloor   = 0.01
	// busyShare is the share of the time that requests must take for latencyFloor not to apply.
	busyShare = 0.5
	// maxMicros limits the increase of a counter, so that a faulty storage cannot overflow a time.Duration.
	maxMicros = 1 << 50
)
