package reshard

import "time"

// Limits and intervals, each with its reason.
const (
	// stragglerGrace is how long a stopped leader waits for further copies once enough have reached its position. Only
	// copies that had caught up get this time, and they rarely use it. A copy that misses the position has to receive
	// the whole shard again, which is worse than one slow sync on a busy machine.
	stragglerGrace = 250 * time.Millisecond
	// stopTimeout limits the pause of a shard whose cut is then cancelled. The copies need a round trip and a sync.
	stopTimeout = 1500 * time.Millisecond
	// ownerStopTimeout is the same limit for a shard without data, whose owner needs time to end its work.
	ownerStopTimeout = 5 * time.Second
	// recallPoll is the interval at which a stopped leader checks whether its agent has returned the lease. An agent
	// that works has done so before it answers Yield.
	recallPoll = 2 * time.Millisecond
)
