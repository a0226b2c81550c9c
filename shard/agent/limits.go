package agent

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// maxShards is the number of entries in the lease file. They take 1 MiB, and no group can have more shards.
	maxShards = 1 << 17
	// randomDirChars and randomFileChars are the random characters, of 5 bits each, in the path of a lease file in
	// shared memory. The path stays below 60 bytes, so that ext4 needs no free block for the link to it.
	randomDirChars, randomFileChars = 8, 20
	// leaseFileCheck is the interval at which an agent looks whether its lease file was deleted. Processes of the
	// database that start meanwhile get no lease.
	leaseFileCheck = time.Second
	// silentNodeTimeout is how long an agent that stops waits for the next Lend of its node, which is due several times
	// a second.
	silentNodeTimeout = 10 * time.Second
)
