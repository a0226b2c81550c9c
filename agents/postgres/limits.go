package postgres

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// tick is the interval at which the agent looks at a healthy server. The death of a primary is noticed at once.
	tick = 250 * time.Millisecond
	// upkeepInterval is the interval of work that is not urgent: settings, slots and restarts.
	upkeepInterval = time.Second
	// measureInterval is the interval at which the agent walks a data directory for its size.
	measureInterval = 10 * time.Second
	// otherWriterWait is how long a change of a configuration file waits for a writer such as ALTER SYSTEM.
	// A failover may depend on that change. A temporary file older than otherWriterAge was left by a crash.
	otherWriterWait = time.Second
	otherWriterAge  = 10 * time.Second
	// diskWatchInterval is how often a restore looks at the free space. At 5 GB/s, it writes a tenth of lowDiskBytes
	// in that time.
	diskWatchInterval = 20 * time.Millisecond
	// pollMin is the shortest interval at which the agent polls a server for a change. The interval grows to a tenth of
	// the time waited, and at most to tick.
	pollMin = 2 * time.Millisecond
	// watchdogInterval is how often the agent checks the lease of a primary that lacks the module. Such a primary may
	// serve for this long after its lease has ended.
	watchdogInterval = 20 * time.Millisecond
	// firstLeaseWait is the time that the node has to send the first lease after Lead has returned.
	firstLeaseWait = 100 * time.Millisecond
	// leaseGrace, plus failover_after, is how long a primary stays fenced without a lease before it is stopped. Usually
	// a new epoch starts, and stops the primary, before this time is up.
	leaseGrace = 2 * time.Second
	// sessionsExitTimeout and fencedStopTimeout limit the shutdown of such a primary.
	sessionsExitTimeout = 500 * time.Millisecond
	fencedStopTimeout   = 5 * time.Second
	// defaultUnresponsiveAfter is longer than the stalls of a busy machine. A needless failover ends all sessions.
	defaultUnresponsiveAfter = 5 * time.Second
	// queryTimeout limits connections and queries that take milliseconds on a healthy server.
	queryTimeout = 3 * time.Second
	// outputWait limits the wait for the output of a program that has ended, whose children may keep its pipes open.
	outputWait = 3 * time.Second
	// positionQueryTimeout is how long the agent tries to get a position from the server before it reads the WAL
	// itself. It is short enough that both attempts fit into one call of Fence.
	positionQueryTimeout = time.Second
	// lockTimeout is the lock_timeout of the sessions that monitor a server. A blocked query then fails, but the
	// session stays open.
	lockTimeout = 500 * time.Millisecond
	// maxPendingLogins limits the unanswered logins per connection string, each of which occupies a connection slot
	// while a catalog is locked. It is above one, so that a single stuck process blocks no other login.
	maxPendingLogins = 2
	// sessionsPerCopy is the number of connection slots on a new primary that the agent of each copy needs.
	sessionsPerCopy = 2
	// probeInterval is the pause between two connections that test a postmaster. Each costs it a new process.
	probeInterval = time.Second
	// busyFactor multiplies unresponsive_after for a server that is overloaded, or refuses logins. A failover is
	// worthwhile only if such a state persists. diskFactor does the same for a disk that hangs. It is lower by one, so
	// that the failover has ended within busyFactor periods.
	busyFactor = 6
	diskFactor = busyFactor - 1
	// diskProbeInterval is the pause between two test writes to a disk. Each costs a commit of the file system's
	// journal, and the pause adds to a failover.
	diskProbeInterval = time.Second
	// loginProbeInterval is the pause between two tests of a server's logins, which the server may log. A problem is
	// reported after minLoginFailures in a row, because a server that restarts refuses a login too.
	loginProbeInterval = 3 * time.Second
	minLoginFailures   = 3
	// resignDelay is how long the report of a failed primary waits for the end of its processes. That leaves time to
	// send them SIGKILL, which is the only fence of a server without the module.
	resignDelay = 250 * time.Millisecond
	// maxPromotionIdle is how long a promotion may be idle before the agent ends the client sessions, which may be
	// blocking the promotion.
	maxPromotionIdle = time.Second
	// replayRate is the WAL that a standby is assumed to replay per second. It only serves to compare standbys.
	replayRate = 32 << 20
	// stuckDelay and cannotLeadDelay are added to a standby's LeadDelay, so that an election prefers other copies.
	// stuckDelay applies to a standby that may need a restart, and cannotLeadDelay to a standby that needs an operator.
	stuckDelay      = 30 * time.Second
	cannotLeadDelay = time.Hour
	// pauseArrival is how long a release waits for a pause. cairn shard pause returns before all agents have heard of
	// it.
	pauseArrival = 3 * time.Second
	// reloadTimeout ends the wait for a reload that has failed, which the server only logs.
	reloadTimeout = 2 * time.Second
	// stuckAfter is how long a standby may fail to stream from a reachable primary before the agent looks for the
	// cause.
	stuckAfter = 2 * time.Second
	// restartAfter is how long a standby may fail to stream without a known cause before it is restarted.
	restartAfter = 15 * time.Second
	// startInterval is the minimum time between two starts of a server that fails at once.
	startInterval = time.Second
	// maxStarts is the number of starts in a row after which a stopped server counts as unable to start. It allows for
	// a restart that raises standbyLimits.
	maxStarts = 3
	// unhealthyAfter is how long a server may neither lead nor stream before that fails a rollout: longer than a
	// failover or a restart.
	unhealthyAfter = 15 * time.Second
	// stopTimeout is how long a fast shutdown may make no progress. After that the server is killed.
	stopTimeout = 30 * time.Second
	// slowCloneRate is the bytes per second that a clone is assumed to reach, including the sync of its files and the
	// replay of the WAL that was written meanwhile. It is low, because Cairn discards a clone that seems overdue.
	slowCloneRate = 16 << 20
	// copyRateWait is how long a clone waits for its limit. A node sends it within a second, but one of version 0.2 may
	// not repeat it for an agent that has restarted.
	copyRateWait = 3 * time.Second
	// quickCheckpoint is the longest checkpoint after which a hand-over proceeds. Few buffers become dirty in that
	// time, so the shutdown fits into the five seconds that Cairn allows. After maxCheckpoints, it proceeds in any
	// case.
	quickCheckpoint = time.Second
	maxCheckpoints  = 4
	// shutdownGrace is how long a hand-over waits for the shutdown before it ends the connections of standbys other
	// than the successor.
	shutdownGrace = 100 * time.Millisecond
	// slowSenderGrace is how long Confirm waits for a WAL sender to reload, before it terminates that sender. Commits
	// wait meanwhile, and a standby needs about as long to connect again.
	slowSenderGrace = 250 * time.Millisecond
	// stallInterval is the interval at which a primary with an in-sync set looks for stalled standbys. It adds to
	// shard.StallTimeout, and commits should resume within a second.
	stallInterval = 100 * time.Millisecond
	// delayedRetryInterval is how often a delayed server that has replayed everything looks for more WAL. It logs a
	// line each time.
	delayedRetryInterval = 5 * time.Second
	// maxReplayDelay is the longest recovery_min_apply_delay that PostgreSQL accepts, in whole days.
	maxReplayDelay = 24 * 24 * time.Hour
	// routerInterval is how often the agent compares virtual IP addresses and the hook's role with the copy's state. It
	// adds to a failover.
	routerInterval = 20 * time.Millisecond
	// minLeaseWait is how long the module waits for a late lease even if failover_after is zero.
	minLeaseWait = 250 * time.Millisecond
	// peerLookupTimeout keeps a slow resolver from delaying the renewal of virtual IP addresses.
	peerLookupTimeout = 100 * time.Millisecond
	// defaultHookTimeout is long enough for a call of a cloud provider's API.
	defaultHookTimeout = 30 * time.Second
	// switchoverHookWait is how long a hand-over waits for the hook. An agent that exits has 10 s for the hand-over.
	switchoverHookWait = 5 * time.Second
	// switchoverAbandonedAfter adds the 5 s within which Cairn calls Yield. Cairn does not report that it has given up.
	switchoverAbandonedAfter = switchoverHookWait + 5*time.Second
	// maxRewinds is the number of rewinds without success after which a copy is cloned. The second one helps if the
	// first found nothing to do.
	maxRewinds = 2
	// maxSlotAdvance limits the bytes of WAL that a standby decodes for one slot in one upkeep. Decoding them takes
	// much less than queryTimeout.
	maxSlotAdvance = 128 << 20
	// archiveWait is how long a hand-over waits for the archiver before the shutdown. A broken archive must not
	// prevent it.
	archiveWait = 10 * time.Second
	// lastArchiveWait is the time that the archiver gets after that shutdown, usually for one segment.
	lastArchiveWait = 2 * time.Second
	// maxLogBytes is the size at which a server's log is rotated. One previous file is kept.
	maxLogBytes = 32 << 20
	// logTailBytes is how much of the end of a server's log is searched for the cause of an exit. It leaves room for a
	// line from each session after that cause.
	logTailBytes = 16 << 10
	// Replication slots may retain WAL up to (size of the file system) / slotDiskDivisor.
	slotDiskDivisor = 4
	// A disk is almost full if free < min(lowDiskBytes, size/lowDiskDivisor). lowDiskBytes is the default of
	// max_wal_size.
	lowDiskBytes   = 1 << 30
	lowDiskDivisor = 10
	// fullDiskBytes is the free space below which a copy cannot take over. It holds four segments of WAL, and a
	// promotion needs two at once.
	fullDiskBytes = 64 << 20
	// A standby gives up replayed WAL to keep standbyReserveFactor times the space free at which its disk would be
	// almost full. It thus has time for a restartpoint.
	standbyReserveFactor = 2
	// Its budget for WAL moves in steps of reserve/walBudgetSteps, because each change reloads the server.
	walBudgetSteps = 4
	// minTrimBytes is the least WAL for whose removal a standby asks its primary for a checkpoint: two segments.
	minTrimBytes = 32 << 20
	// trimTimeout limits that checkpoint and the restartpoint. It is the default of checkpoint_timeout.
	trimTimeout = 5 * time.Minute
	// uncheckedAfter is how long the checks for a takeover may fail without a warning: longer than a restart.
	uncheckedAfter = 2 * inspectTimeout
	// inspectTimeout limits one round of the checks for a takeover, and the check of a new tablespace. Both log in to
	// several standbys.
	inspectTimeout = 15 * time.Second
	// peerProbeInterval is the interval at which a primary logs in to its standbys, which may log each login.
	peerProbeInterval = 10 * time.Second
	// archiveOverdue is how long a segment may wait for the archiver before that counts as a failure.
	archiveOverdue = 30 * time.Second
	// repositoryTimeout limits reading the list of backups, and creating the repository. Both move a few small files.
	repositoryTimeout = 30 * time.Second
	// unusedRepositoryAfter is how long a primary may take to set up the repository before its standbys report that.
	unusedRepositoryAfter = 3 * archiveRetryInterval
	// cloneStallTimeout is how long the backup tool may write nothing before the copy is cloned from the primary
	// instead. It leaves time for the tool's own retries, and for the final sync of the files.
	cloneStallTimeout = 10 * time.Minute
	// transferTimeout limits the transfer of one segment to or from the archive. It is above pgBackRest's io-timeout.
	transferTimeout = 2 * time.Minute
	// repositoryCheckInterval is how often each copy reads a healthy repository, which may charge for each request.
	repositoryCheckInterval = time.Minute
	// archiveRetryInterval is the pause after a failure of the archive. The server logs three errors for each attempt.
	archiveRetryInterval = 5 * time.Second
	// minKeepWALBytes is the least wal_keep_size of a server with an archive. It covers a second of a busy primary.
	minKeepWALBytes = 128 << 20
	// fetchAheadBytes limits the WAL from the archive that waits in a standby's pg_wal: some seconds of replay.
	fetchAheadBytes = 256 << 20
	// fetchedReplayTimeout is how long a standby may show no progress on such WAL before it is cloned. A server that is
	// not consistent yet shows its progress only at each restartpoint, by default every five minutes.
	fetchedReplayTimeout = 10 * time.Minute
	// A copy is cloned from a backup if the WAL since then is at most max(size of the backup, minReplayBytes).
	minReplayBytes = 1 << 30
	// passwordExpiryWarning is how long before its expiry the password causes a warning: longer than a weekend.
	passwordExpiryWarning = 7 * 24 * time.Hour
	// eventWarningTTL is how long the status shows a warning about a past event. Afterwards, only the log has the
	// warning.
	eventWarningTTL = time.Hour
	// resumeReplayAfter is how long commits may wait for a standby whose replay is paused, before the agent resumes the
	// replay. It gives another standby time to restart. After a failover, stuckAfter applies instead.
	resumeReplayAfter = 15 * time.Second
	// minBackoff and maxBackoff limit the pause between clones or restarts that do not help. At maxBackoff, failing
	// clones cost an idle primary 16 MiB of WAL a minute.
	minBackoff = 5 * time.Second
	maxBackoff = 2 * time.Minute
	// maxTimelineGap is the number of missing history files in a row after which a restore stops looking for a newer
	// timeline. A timeline has no file if its leader failed before it had archived anything.
	maxTimelineGap = 10
	// planTimeout limits the choice of a backup and a timeline, which reads dozens of small files from the repository.
	planTimeout = 2 * time.Minute
	// flushArchiveTimeout is how long a restore waits for the primary's archiver. A broken archiver must not prevent a
	// restore to an earlier target. After a failover, the inherited WAL may wait for stopTimeout.
	flushArchiveTimeout = stopTimeout + 15*time.Second
	// maxReplayRuns limits the starts of a server that replays the archive. It may need one each to meet a new
	// tablespace, to find the end of the archive, to stop there, and to record its position.
	maxReplayRuns = 4
	// upgradeReplayIdle is how long an upgrade waits for a standby whose replay stands still. Writes may be waiting
	// too.
	upgradeReplayIdle = 10 * time.Second
	// trialTimeout limits the start of a new version, which has no WAL to replay.
	trialTimeout = time.Minute
	// remoteReadBytes is how much of a file one query fetches. At 1 Mbit/s, that takes less than inspectTimeout.
	remoteReadBytes = 1 << 20
	// An upgrade needs upgradeSpareBytes + catalogCopies * (size of the catalogs) of free space. The copies are the
	// dump, the new catalogs, their WAL and the skeleton. The spare bytes are for an empty database and its first
	// segments.
	upgradeSpareBytes = 256 << 20
	catalogCopies     = 4
	// maxPathBytes is the limit of Linux for a path.
	maxPathBytes = 4096
	// maxSocketPath is the limit of Linux for the path of a Unix socket.
	maxSocketPath = 107
)
