package agentclient

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// reconfigureTimeout limits the call that gives an agent its settings when it attaches. Its copies wait for the
	// first attempt. shard.Configurable allows a call this much time.
	reconfigureTimeout = 30 * time.Second
	// reconfigureRetry is the pause before the next attempt, which may reload a server.
	reconfigureRetry = time.Second // varies in [100 * time.Millisecond, 2 * time.Second]
	// routesRetry is the pause before a stream of routes is opened again. It delays the first leaders of a new group
	// whose agent waits for the routes, and each attempt reads `sys` while the group does not exist.
	routesRetry = 500 * time.Millisecond
	// messageBytes limits an answer of an agent. The status of 100,000 copies fits.
	messageBytes = 64 << 20
)
