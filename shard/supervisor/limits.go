package supervisor

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// Tick is the interval at which the agent looks at a healthy server. The death of a primary is noticed at once.
	Tick = 250 * time.Millisecond
	// UpkeepInterval is the interval of work that is not urgent, such as settings and restarts.
	UpkeepInterval = time.Second
	// pollMin is the shortest interval at which the agent polls a server for a change. The interval grows to a tenth of
	// the time waited, and at most to Tick.
	pollMin = 2 * time.Millisecond
	// DiskProbeInterval is the pause between two test writes to a disk. Each costs a commit of the file system's
	// journal, and the pause adds to a failover.
	DiskProbeInterval = time.Second
	// routerInterval is how often the agent compares virtual IP addresses and the hook's role with the copy's state. It
	// adds to a failover.
	routerInterval = 20 * time.Millisecond
	// switchoverHookWait is how long a hand-over waits for the hook. An agent that exits has 10 s for the hand-over.
	switchoverHookWait = 5 * time.Second
	// switchoverAbandonedAfter adds the 5 s within which Cairn calls Yield. Cairn does not report that it has given up.
	switchoverAbandonedAfter = switchoverHookWait + 5*time.Second
	// A disk is almost full if free < min(lowDiskBytes, size/lowDiskDivisor). A database
	// may well write lowDiskBytes of log between two checkpoints.
	lowDiskBytes   = 1 << 30
	lowDiskDivisor = 10
	// EventWarningTTL is how long the status shows a warning about a past event. Afterwards, only the log has the
	// warning.
	EventWarningTTL = time.Hour
	// minBackoff and maxBackoff limit the pause between clones or restarts that do not help. Each clone
	// costs the primary a checkpoint or a snapshot.
	minBackoff = 5 * time.Second
	maxBackoff = 2 * time.Minute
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

// Limits of the configuration and of the agent's process.
const (
	// defaultUnresponsiveAfter is longer than the stalls of a busy machine. A needless failover ends all sessions.
	defaultUnresponsiveAfter = 5 * time.Second
	// defaultHookTimeout is long enough for a call of a cloud provider's API.
	defaultHookTimeout = 30 * time.Second
	// maxSocketPath is the limit of Linux for the path of a Unix socket. maxSocketName is the part of it that the name
	// of a socket in the agent's directory may take, with its slash.
	maxSocketPath = 107
	maxSocketName = 15
	// headerTimeout keeps idle connections from piling up on the HTTP port.
	headerTimeout = 5 * time.Second
)

// Limits of a server's process.
const (
	// minRestartPause and maxRestartPause limit the pause before a server that keeps failing is started again. Each
	// start may make the leader send all data. The pause is reset once the server has run for stableAfter.
	minRestartPause = 500 * time.Millisecond
	maxRestartPause = 10 * time.Second
	stableAfter     = 10 * time.Second
	// maxLogBytes is the size at which a server's log is rotated. One previous file is kept. Even a server that logs
	// each request adds only a small multiple of that size within rotateInterval.
	maxLogBytes    = 32 << 20
	rotateInterval = 10 * time.Second
	// logTailBytes is how much of the end of a server's log is searched for the cause of an exit. It leaves room for a
	// line from each session after that cause.
	logTailBytes = 16 << 10
	// exitLines and exitBytes limit the part of the log that explains an exit in a status.
	exitLines = 3
	exitBytes = 600
)

// Limits of a Storage.
const (
	// followInterval is how often a follower asks its leader for its position. After leaderSeenWithin without an
	// answer, it no longer names that leader to clients.
	followInterval   = 500 * time.Millisecond
	leaderSeenWithin = 2 * time.Second
	// connectWithin is how long a server may take to begin a copy. A primary may first wait for other replicas.
	connectWithin = 15 * time.Second
	// caughtUpWithin is the lag up to which a follower has caught up. It allows for replicas that acknowledge only once
	// a second.
	caughtUpWithin = 2 * time.Second
	// detachTimeout is how long a server may take to answer if nothing depends on the answer, or the server can be
	// killed.
	detachTimeout = time.Second
	// watchdogInterval is how often the kit checks the lease for a server without a module. It is a fraction of a
	// lease.
	watchdogInterval = 50 * time.Millisecond
	// firstLeaseTimeout is how long the watchdog waits for a new leader's first lease, once Lead has returned.
	firstLeaseTimeout = 5 * time.Second
	// yieldWait is how long a leader whose lease has ended for a hand-over waits for Yield, before it reports a
	// failure.
	yieldWait = 2 * time.Second
	// minSilence keeps a very short failover_after from replacing a primary that only waits for a fork or a sync.
	minSilence = time.Second
	// maxFailedStarts is the number of servers in a row that may exit before Cairn hears of it.
	maxFailedStarts = 3
	// shutdownTimeout is how long an agent that exits waits for its servers, which may have to save all their data.
	shutdownTimeout = 10 * time.Minute
	// neverKill is the limit of Process.Stop for a server that must not be killed.
	neverKill = time.Duration(1<<63 - 1)
	// peerLookupTimeout keeps a slow resolver from delaying the renewal of virtual IP addresses.
	peerLookupTimeout = 100 * time.Millisecond
)
