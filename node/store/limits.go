package store

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
)

// Limits, sizes and intervals, each with its reason.
const (
	// HibernateAfter is the idle time after which a replica hibernates: all but a small record of it is dropped from
	// memory. Ranges that are used every few seconds stay in memory.
	HibernateAfter = 20 * time.Second // varies in [time.Second, 20 * time.Second]
	// hungSyncTimeout is how long a single sync may take before the disk counts as stalled, even if other syncs
	// succeed. It is long, so that a node does not lose its leases because its disk is merely busy.
	hungSyncTimeout = 5 * time.Second
	// blockedLoopTimeout is how long a Raft loop may stay in one pass while the disk is stalled, before the node gives
	// up its lent leases too. A pass takes milliseconds, unless so many writes wait that the engine accepts no more.
	blockedLoopTimeout = 2 * time.Second
	// stampInterval is the least time between two stamps of a store. Each costs one sync. The interval limits the age
	// of a copy of the store that peers do not recognize.
	stampInterval = time.Second
	// maxRoundTrip limits a sample of Store.RoundTrip. A longer delay comes from a pause or a fault, and not from
	// network latency.
	maxRoundTrip = 300 * time.Millisecond
	// keptFailovers limits the failovers that each heartbeat reports. The cluster keeps leaders off a node for longer
	// with each of its failovers, and that penalty reaches its maximum at six.
	keptFailovers = 16
	// entryCacheBytes limits the cache of Raft entries that were read for lagging followers, several of which often
	// need the same entries. It is about what a follower misses during a restart.
	entryCacheBytes = 8 << 20 // varies in [4 << 10, 8 << 20]
	// versionCacheBytes limits the cache of the keys' latest versions to about a million keys. A put of a key that is
	// not cached costs a lookup in the engine on every replica.
	versionCacheBytes = 32 << 20 // varies in [1, 32 << 20]
	// moveBytes limits the entries that one pass moves from an expired log segment to the engine. With the smallest
	// entries, that takes a few milliseconds.
	moveBytes = 64 << 10 // varies in [256, 64 << 10]
	// PageBytes limits a page of a long read, in memory and between nodes. A page may exceed it by one key-value pair,
	// and still stays well below MaxFrameBytes and gRPC's 4 MiB. At this size, the overhead per page is below 1 %.
	PageBytes = 1 << 20 // varies in [512, 1 << 20]
	// splitKeyBytes limits the length of a split key that FindSplitKey chooses in a user's keyspace. Split keys are
	// part of descriptors, and a page of 1,000 descriptors must fit into one frame.
	splitKeyBytes = 1 << 10
	// createBatch limits how many replicas are created with one sync. The batch blocks all other creations and removals
	// of replicas.
	createBatch = 256 // varies in [1, 256]
	// LoadInterval is the interval at which a node evaluates the rates of active ranges.
	LoadInterval = time.Second
	// LoadIdle is the rate, in requests per second, below which a range counts as idle and is no longer measured. The
	// rate from a single request decays to this value in four half-lives, at about the time when the replica
	// hibernates.
	LoadIdle = 0.01
	// A worker's yield is slow if it takes slowYield, which is Go's time slice, plus yieldPerRequest for each request
	// that it gathers. The backoff limits slow yields to about a twentieth of the time. maxYieldBackoff applies if the
	// whole process was paused.
	slowYield          = 10 * time.Millisecond
	yieldPerRequest    = 250 * time.Microsecond
	yieldBackoffFactor = 20
	maxYieldBackoff    = 10 * time.Second
	// mailboxBytes limits the queued messages and proposals of a loop. Above that, messages are dropped and proposals
	// rejected. It is eight times what a loop handles in one pass at full load.
	mailboxBytes = 64 << 20
	// maxMailboxReads limits the queued linearizable reads of a loop. Further ones are rejected.
	maxMailboxReads = 100_000
	// ExpireInterval is the interval at which waiting requests are checked for expired deadlines. It limits how long a
	// request outlives its caller.
	ExpireInterval = 500 * time.Millisecond
	// parkTime limits how long a request waits in the store for a transaction's locks (parked.go). The request then
	// fails, so that its sender can try another replica. Queued transactions are exempt, so that they keep their place
	// in the queue.
	parkTime = 250 * time.Millisecond
	// leaderParkTime replaces parkTime for an ordinary request at the leader, which stops admitting transactions after
	// parkTime. The request must still be there when the last intent ends, or new transactions take the range while its
	// sender backs off. This time also outlasts the recovery of a transaction whose coordinator has failed.
	leaderParkTime = 2 * time.Second
	// StarvedAfter is the number of lock conflicts of one request after which a leader stops admitting transactions. A
	// second conflict is common without starvation, because intents are not resolved in the order of their arrival.
	StarvedAfter = 3 // varies in [1, 3]
	// handOverRetry is the interval at which a stopping node retries its remaining leadership transfers. Raft aborts a
	// transfer after an election timeout. handOverBatch limits the ranges that a loop handles at once: a millisecond of
	// work.
	handOverRetry = raftgroup.ElectionTicks * raftgroup.TickInterval
	handOverBatch = 500 // varies in [1, 500]
	// compactionStep is the number of versions examined by one step of a compaction: one batch with at most as many
	// deletions, written in about a millisecond.
	compactionStep = 1000 // varies in [1, 1000]
	// compactionVersionsPerSecond limits compaction on a node to a few percent of a core.
	compactionVersionsPerSecond = 200_000
	// snapshotChunkBytes is the size of a snapshot chunk. snapshotCreditBytes limits the unacknowledged data of a
	// snapshot.
	snapshotChunkBytes  = 256 << 10 // varies in [512, 256 << 10]
	snapshotCreditBytes = 16 * snapshotChunkBytes
	// snapshotBurstBytes is the burst size of the rate limiters for exporting and sending snapshots. A burst takes a
	// few milliseconds of CPU, and delays concurrent writes by as much.
	snapshotBurstBytes = 1 << 20
	// snapshotWarnInterval is the least time between two log messages about failed sends. The metrics count every
	// failure.
	snapshotWarnInterval = 5 * time.Second
	// snapshotScratchBytes limits the part of an outgoing snapshot that stays in the page cache, in files that are
	// deleted before the system writes them back. A range of normal maximum size fits. The rest is written to disk
	// gradually.
	snapshotScratchBytes = 2 * base.SplitBytes // varies in [1, 128 << 20]
	// snapshotTableBytes is the size at which a snapshot starts a new sstable: small enough to verify and resume a file
	// cheaply, large enough that a gigabyte is a few dozen files.
	snapshotTableBytes = 32 << 20 // varies in [2 << 10, 32 << 20]
	// snapshotMaxFiles limits the files of a snapshot: 320 GiB of sstables.
	snapshotMaxFiles = 10_000
	// snapshotAttempts limits the streams used to send one snapshot. After that, Raft requests a new one.
	snapshotAttempts = 8 // varies in [1, 8]
	// snapshotRetryMin is the pause before a broken snapshot stream is reopened. It doubles with each attempt.
	snapshotRetryMin = 100 * time.Millisecond
	// snapshotRetryMax limits the pause between failed snapshots for one replica, which doubles from snapshotRetryMin.
	// It is also how long a repaired receiver may have to wait.
	snapshotRetryMax = 15 * time.Second
	// snapshotStallTime is how long a sender waits for a receiver that makes no progress, and so holds up other
	// snapshots. A working disk writes snapshotCreditBytes in far less time. After the last chunk, the receiver gets
	// extra time to verify all files at snapshotVerifyBytesPerSecond.
	snapshotStallTime            = time.Minute
	snapshotVerifyBytesPerSecond = 4 << 20
	// snapshotResumeWithin is how long a receiver keeps a partial snapshot after its stream broke. The longest pause
	// between two of the sender's snapshotAttempts is 6.4 s.
	snapshotResumeWithin = 30 * time.Second // varies in [100 * time.Millisecond, 30 * time.Second]
	// ChecksumPageBytes is the amount of data that one request hashes. That takes a fraction of a second, far below
	// RequestTimeout. ChecksumBytesPerSecond limits hashing on a node to half the rate of snapshots, because
	// consistency checks are never urgent. ChecksumsAtOnce limits the parallel requests.
	ChecksumPageBytes      = 4 << 20
	ChecksumBytesPerSecond = 32 << 20
	ChecksumsAtOnce        = 2
	// watchPullBytes limits a page of changes, so that the page fits into a frame between nodes.
	watchPullBytes = base.MaxFrameBytes / 2 // varies in [4 << 10, 4 << 20]
	// One scan of the history collects changesCachePages pages (changescache.go). The cache keeps the results of
	// changesCacheScans scans, and drops a result that is unused for changesCacheTime. The cache takes 32 MiB, and each
	// running scan twice as much. With it, a watch that was a million revisions behind on randomly ordered keys caught
	// up three times as fast.
	changesCachePages = 4               // varies in [1, 8]
	changesCacheScans = 2               // varies in [1, 4]
	changesCacheTime  = 5 * time.Second // varies in [time.Millisecond, time.Minute]
	// tallyMarkBytes is the data between two marks of a tally. A scan passes it in half a millisecond.
	tallyMarkBytes = 256 << 10 // varies in [1, 256 << 10]
	// The cache of tallies holds those of a hundred large spans, or maxTallies small ones. Each count searches all of
	// them. talliesPerSpan is how many paged lists of one span can run at different revisions without correcting a
	// tally for each page. tallyTime outlasts the pauses of a client that counts once a minute, at one node after the
	// other.
	tallyCacheBytes = 8 << 20 // varies in [1 << 10, 8 << 20]
	maxTallies      = 1024
	talliesPerSpan  = 4                // varies in [1, 4]
	tallyTime       = 15 * time.Minute // varies in [time.Second, 15 * time.Minute]
	// ArchiveLeases limits the client leases in one page of a backup. Each takes some tens of bytes.
	ArchiveLeases = 10_000 // varies in [2, 10_000]
	// The watchdog (watchdog.go) checks the loops every watchdogInterval. A check counts against a loop only if a
	// synced write takes at most watchdogFastSync, which shows that the machine and its disk are healthy. The support
	// loop does little work, so it counts as stuck after supportStuckChecks. The other loops get loopStuckChecks,
	// because their first pass may load a hundred thousand ranges.
	watchdogInterval   = time.Second
	watchdogFastSync   = 100 * time.Millisecond
	supportStuckChecks = 10
	loopStuckChecks    = 60
	// spareProbeChecks is the number of the watchdog's checks between two probes of a disk that no replica writes to.
	// Such a node serves no data, so its disk need not be watched closely.
	spareProbeChecks = 10
)
