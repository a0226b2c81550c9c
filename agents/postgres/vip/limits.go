package vip

import "time"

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
