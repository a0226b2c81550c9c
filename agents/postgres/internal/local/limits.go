package local

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// replacedHBAWait limits how long the agent follows a pg_hba.conf that it has replaced. The kernel does not report
	// the last writer's end for a file of another user, or on NFS.
	replacedHBAWait = 10 * time.Minute
	// sessionsExitTimeout and fencedStopTimeout limit the shutdown of a primary that has lost its role.
	sessionsExitTimeout = 500 * time.Millisecond
	fencedStopTimeout   = 5 * time.Second
	// positionQueryTimeout is how long the agent tries to get a position from the server before it reads the WAL
	// itself. It is short enough that both attempts fit into one call of Fence.
	positionQueryTimeout = time.Second
	// ProbeInterval is the pause between two connections that test a postmaster. Each costs it a new process.
	ProbeInterval = time.Second
	// BusyFactor multiplies unresponsive_after for a server that is overloaded, or refuses logins. A failover is
	// worthwhile only if such a state persists. diskFactor does the same for a disk that hangs: until then, a
	// load balancer keeps the sessions, so that they outlast a snapshot of the volume.
	BusyFactor = 6
	diskFactor = BusyFactor - 1
	// replayRate is the WAL that a standby is assumed to replay per second. It only serves to compare standbys.
	replayRate = 32 << 20
	// stuckDelay and cannotLeadDelay are added to a standby's LeadDelay, so that an election prefers other copies.
	// stuckDelay applies to a standby that may need a restart, and cannotLeadDelay to a standby that needs an operator.
	stuckDelay      = 30 * time.Second
	cannotLeadDelay = time.Hour
	// StuckAfter is how long a standby may fail to stream from a reachable primary before the agent looks for the
	// cause.
	StuckAfter = 2 * time.Second
	// startInterval is the minimum time between two starts of a server that fails at once.
	startInterval = time.Second
	// A standby is down after its server was found stopped maxExits times in a row, until a server streams or has run
	// for StableAfter. The first exit may be an accident, and the second may come before the cause was removed.
	maxExits    = 3
	StableAfter = 10 * time.Second
	// slowCloneRate is the bytes per second that a clone is assumed to reach, including the sync of its files and the
	// replay of the WAL that was written meanwhile. It is low, because Cairn discards a clone that seems overdue.
	slowCloneRate = 16 << 20
	// delayedRetryInterval is how often a delayed server that has replayed everything looks for more WAL. It logs a
	// line each time.
	delayedRetryInterval = 5 * time.Second
	// Replication slots may retain WAL up to (size of the file system) / SlotDiskDivisor.
	SlotDiskDivisor = 4
)
