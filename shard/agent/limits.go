package agent

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// maxShards is the number of entries in the lease file. They take 1 MiB, and no group can have more shards.
	maxShards = 1 << 17
	// handOverTimeout limits how long Serve waits for its node to hand over all shards.
	handOverTimeout = 10 * time.Second
)
