package routing

import "time"

// Limits of the router.
const (
	// routerInterval is how often the agent compares virtual IP addresses and the hook's role with the copy's state. It
	// adds to a failover.
	routerInterval = 20 * time.Millisecond
	// switchoverHookWait is how long a hand-over waits for the hook. An agent that exits has 10 s for the hand-over.
	switchoverHookWait = 5 * time.Second
	// switchoverAbandonedAfter adds the 5 s within which Cairn calls Yield. Cairn does not report that it has given up.
	switchoverAbandonedAfter = switchoverHookWait + 5*time.Second
	// peerLookupTimeout keeps a slow resolver from delaying the renewal of virtual IP addresses.
	peerLookupTimeout = 100 * time.Millisecond
)

// Limits of virtual IP addresses.
const (
	// lifetime is the shortest that the kernel accepts. The kernel batches its timers, so it usually removes the
	// address up to 250 ms late, and up to a second late if other addresses change meanwhile.
	lifetime = time.Second
	// renewInterval lets the process stall for most of the lifetime. Each renewal wakes all programs that watch the
	// machine's addresses.
	renewInterval = 200 * time.Millisecond
	// A probe sends probeRequests requests, and waits probeWait after each. A kernel on the same link answers within a
	// millisecond, and the probe adds to every failover.
	probeRequests = 2
	probeWait     = 10 * time.Millisecond
	// silentProbesAfterConflict keeps a few lost packets from passing for the end of a conflict.
	silentProbesAfterConflict = 4
	// lapseProbeInterval limits how long a holder without a lease overlaps with its successor.
	lapseProbeInterval = 500 * time.Millisecond
	// The announcements must outlast the address of a former holder, whose answers can mislead a neighbour again.
	announcements    = 5
	announceInterval = 600 * time.Millisecond
	// After failing for a time t, the holder pauses for min(t/retryDivisor, maxRetryInterval). It thus notices the
	// expiry of a former holder's address quickly, but does not flood the link during a lasting conflict.
	retryDivisor     = 50
	maxRetryInterval = time.Second
)

// maxPendingHooks limits the waiting events. It covers several failovers during one run that hangs. With a longer
// queue, the command would only learn of the present state later.
const maxPendingHooks = 8
