package shard

import "time"

// Limits and intervals of an Owner, each with its reason.
const (
	// watchInterval is the interval at which an Owner checks its leases. A check reads one clock per shard, and the
	// interval is a fraction of the shortest lease.
	watchInterval = 50 * time.Millisecond
	// loadInterval is the interval between reports of load. A node computes its rates once a second.
	loadInterval = time.Second
	// firstLeaseTimeout is the additional time that a new owner may take to get its lease: several round trips between
	// continents.
	firstLeaseTimeout = 2 * time.Second
	// returnTimeout is the time after which a cancelled function is reported. It is below the five seconds for which a
	// hand-over waits, so the reason is known when the hand-over fails.
	returnTimeout = 3 * time.Second
	// After its function has failed, a process refuses the shard for minRest. The time doubles with each failure up to
	// maxRest, because each attempt costs an election. A call that has lasted for maxRest resets it.
	minRest = 500 * time.Millisecond
	maxRest = time.Minute
)
