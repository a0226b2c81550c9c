package postgres

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// pauseArrival is how long a release waits for a pause. cairn shard pause returns before all agents have heard of
	// it.
	pauseArrival = 3 * time.Second
	// maxStarts is the number of starts in a row after which a stopped server counts as unable to start. It allows for
	// a restart that raises conf.StandbyLimits.
	maxStarts = 3
	// unhealthyAfter is how long a server may neither lead nor stream before that fails a rollout: longer than a
	// failover or a restart.
	unhealthyAfter = 15 * time.Second
	// minLeaseWait is how long the module waits for a late lease even if failover_after is zero.
	minLeaseWait = 250 * time.Millisecond
	// stampWait is how long the agent waits for the stamps of its copies. It is well below the time after which the
	// node would take the disk for hung (see shard.Stamper).
	stampWait = 2 * time.Second
)
