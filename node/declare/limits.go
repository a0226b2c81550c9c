package declare

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// reviewFanout limits the concurrent calls of ReviewLocally.
	reviewFanout = 32
	// lockTTL is how long a killed apply delays the next one. It is longer than an election of `sys`.
	lockTTL = 15 * time.Second
	// maxLockBytes limits the text in the lock's record.
	maxLockBytes = 512
)
