package liveness

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// HeartbeatInterval is the interval of a node's heartbeats to the leader of `sys`. HeartbeatWindow is how long
	// evidence must last before a node is suspect, and the maximum age of a heartbeat. Three may be lost, and a process
	// that pauses for a second or restarts causes no moves.
	HeartbeatInterval = time.Second
	HeartbeatWindow   = 4 * time.Second
	// failedAfter is how long a node is suspect before it counts as failed and its replicas are replaced: longer than a
	// reboot.
	failedAfter = 5 * time.Minute
	// A node is slow if its syncs, writes or timers take at least slowFactor times the median of the other nodes, and
	// at least slowSync, slowPut or slowLate, below which no client notices. That must last for slowAfter, because a
	// single bad moment affects the measurements of ten seconds. The node recovers after slowClear with less than half
	// of both.
	slowFactor = 8
	slowSync   = 50 * time.Millisecond
	slowPut    = 200 * time.Millisecond
	slowLate   = 100 * time.Millisecond
	slowAfter  = 15 * time.Second
	slowClear  = 30 * time.Second

	// FailoverMemory is how long a failover counts against a node. Reports that are less than SameFailover apart are
	// about the same one. frequentFailovers of them are a problem: one is an accident, and two may be its repair.
	FailoverMemory    = 10 * time.Minute
	SameFailover      = 5 * time.Second
	frequentFailovers = 3
	// steadyAfter is how long a node gets no leaders back after a failover: more than a restart takes. It doubles up to
	// steadyDoublings times, to about half of FailoverMemory.
	steadyAfter     = 10 * time.Second
	steadyDoublings = 5

	// clockTolerance is the offset of a wall clock that is neither corrected nor reported.
	clockTolerance = 5 * time.Second
)
