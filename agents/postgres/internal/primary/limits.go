package primary

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// watchdogInterval is how often the agent checks the lease of a primary that lacks the module. Such a primary may
	// serve for this long after its lease has ended.
	watchdogInterval = 20 * time.Millisecond
	// firstLeaseWait is the time that the node has to send the first lease after Lead has returned.
	firstLeaseWait = 100 * time.Millisecond
	// leaseGrace, plus failover_after, is how long a primary stays fenced without a lease before it is stopped. Usually
	// a new epoch starts, and stops the primary, before this time is up.
	leaseGrace = 2 * time.Second
	// noSpaceBytes is the free space below which a disk counts as full. A file system may refuse to hand out its last
	// blocks.
	noSpaceBytes = 1 << 20
	// sessionsPerCopy is the number of connection slots on a new primary that the agent of each copy needs.
	sessionsPerCopy = 2
	// resignDelay is how long the report of a failed primary waits for the end of its processes. That leaves time to
	// send them SIGKILL, which is the only fence of a server without the module.
	resignDelay = 250 * time.Millisecond
	// maxPromotionIdle is how long a promotion may be idle before the agent ends the client sessions, which may be
	// blocking the promotion.
	maxPromotionIdle = time.Second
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
	// archiveWait is how long a hand-over waits for the archiver before the shutdown. A broken archive must not
	// prevent it.
	archiveWait = 10 * time.Second
	// lastArchiveWait is the time that the archiver gets after that shutdown, usually for one segment.
	lastArchiveWait = 2 * time.Second
)
