package liveness

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// HeartbeatInterval is the interval of a node's heartbeats to the leader of `sys`.
	HeartbeatInterval = time.Second
	// HeartbeatWindow is how long a node must seem down before it is suspect, and the maximum age of a heartbeat. It
	// tolerates three lost heartbeats, so a process that pauses for a second or restarts causes no moves.
	HeartbeatWindow = 4 * time.Second
	// failedAfter is how long a node is suspect before it counts as failed and its replicas are replaced: longer than a
	// reboot.
	failedAfter = 5 * time.Minute
	// A node is slow if its syncs, writes or timers take at least slowFactor times the median of the other nodes, and
	// also at least slowSync, slowPut or slowTimerDelay respectively, below which no client notices. This must last for
	// slowAfter, because a single bad moment affects the measurements for ten seconds. The node recovers when the value
	// has been below half of that threshold for slowClearAfter.
	slowFactor     = 8
	slowSync       = 50 * time.Millisecond
	slowPut        = 200 * time.Millisecond
	slowTimerDelay = 100 * time.Millisecond
	slowAfter      = 15 * time.Second
	slowClearAfter = 30 * time.Second

	// FailoverMemory is how long a failover counts against a node.
	FailoverMemory = 10 * time.Minute
	// SameFailover is the time within which two reports about a node count as the same failover.
	SameFailover = 5 * time.Second
	// frequentFailovers is the number of remembered failovers that is reported as a problem. One failover can happen by
	// chance, and its repair may cause a second.
	frequentFailovers = 3
	// steadyAfter is how long Cairn waits, after a failover away from a node, before it moves leaders back. It is
	// longer than a restart. It doubles with each further failover, at most steadyDoublings times, to about half of
	// FailoverMemory.
	steadyAfter     = 10 * time.Second
	steadyDoublings = 5

	// clockTolerance is the largest offset of a wall clock that is neither corrected nor reported.
	clockTolerance = 5 * time.Second
)

// Limits, sizes and intervals, each with its reason.
const (
	// maxStarts is the number of start IDs that a store keeps, and sends when it opens a stream to another node. They
	// take 1 KiB. A start that lies further back can no longer be checked.
	maxStarts = 128
)
