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
	HibernateAfter = 20 * time.Second
	// hungSync is the duration of one sync after which the disk counts as stalled, although other syncs succeed. It is
	// long, so that a disk which is only busy costs no lease.
	hungSync = 5 * time.Second
	// maxRoundTrip limits a sample of Store.RoundTrip. A longer delay is a pause or a fault, not a distance.
	maxRoundTrip = 300 * time.Millisecond
	// keptFailovers limits the failovers that each heartbeat reports. Six suffice for the longest damping of a node.
	keptFailovers = 16
	// entryCacheBytes limits the cache of Raft entries read for lagging followers: about what one of them lacks after a
	// restart. Several followers often need the same entries.
	entryCacheBytes = 8 << 20
	// versionCacheBytes limits the cache of latest versions: a million keys. A put of any other key looks it up in the
	// engine, on every replica.
	versionCacheBytes = 32 << 20
	// moveBytes limits the entries that one pass moves from an expired log segment to the engine. With the smallest
	// entries, that takes a few milliseconds.
	moveBytes = 64 << 10
	// PageBytes limits a page of a long read, in memory and between nodes. With one more pair of maximum size, it is
	// well below MaxFrameBytes and a client's 4 MiB. The fixed cost of a page is then below 1 %.
	PageBytes = 1 << 20
	// splitKeyBytes limits a key at which a client's range splits by size. Descriptors carry such keys into the index,
	// the reports and the status, which all keyspaces share, and which are paged by number: 1,000 descriptors must fit
	// into a frame.
	splitKeyBytes = 1 << 10
	// createBatch limits the new replicas that share a sync, during which no other replica is created or destroyed.
	createBatch = 256
	// LoadInterval is the interval at which a node evaluates the rates of active ranges.
	LoadInterval = time.Second
	// LoadIdle is the rate, in requests per second, below which a range counts as idle and is no longer measured. A
	// single request fades after four half-lives, which is when the replica hibernates.
	LoadIdle = 0.01
	// mailboxBytes limits the queued messages and proposals of a loop. Above that, messages are dropped and proposals
	// rejected. It is eight times what a loop handles in one pass at full load.
	mailboxBytes = 64 << 20
	// mailboxReads limits the queued linearizable reads of a loop. Further ones are rejected.
	mailboxReads = 100_000
	// ExpireInterval is the interval at which waiting requests are checked for expired deadlines. It limits how long a
	// request outlives its caller.
	ExpireInterval = 500 * time.Millisecond
	// parkTime limits how long a request waits for locks in the store. Then it returns to its sender, which may find a
	// better replica. Transactions that wait for their turn stay, so that they keep their place.
	parkTime = 250 * time.Millisecond
	// handOverRetry is the interval at which a stopping node retries its remaining leadership transfers. Raft aborts a
	// transfer after an election timeout. handOverBatch limits the ranges that a loop handles at once: a millisecond of
	// work.
	handOverRetry = raftgroup.ElectionTicks * raftgroup.TickInterval
	handOverBatch = 500
	// compactionStep is the number of versions examined by one step of a compaction: one batch with at most as many
	// deletions, written in about a millisecond.
	compactionStep = 1000
	// compactionVersionsPerSecond limits compaction on a node to a few percent of a core.
	compactionVersionsPerSecond = 200_000
	// snapshotChunkBytes is the size of a snapshot chunk. snapshotCreditBytes limits the unacknowledged data of a
	// snapshot.
	snapshotChunkBytes  = 256 << 10
	snapshotCreditBytes = 4 << 20
	// snapshotBurstBytes limits how much of the unused rate may be read or sent at once: a few milliseconds of a core,
	// which delay concurrent writes.
	snapshotBurstBytes = 1 << 20
	// snapshotWarnInterval is how often a failed send is logged. The metrics count all.
	snapshotWarnInterval = 5 * time.Second
	// snapshotScratchBytes limits the part of an outgoing snapshot that stays in the page cache, in files that are
	// deleted before the system writes them back. A range of normal maximum size fits. The rest is written to disk
	// gradually.
	snapshotScratchBytes = 2 * base.SplitBytes
	// snapshotTableBytes is the size at which a snapshot starts a new sstable: small enough to verify and resume a file
	// cheaply, large enough that a gigabyte is a few dozen files.
	snapshotTableBytes = 32 << 20
	// snapshotMaxFiles limits the files of a snapshot: 320 GiB of sstables.
	snapshotMaxFiles = 10_000
	// snapshotAttempts limits the streams used to send one snapshot. After that, Raft requests a new one.
	snapshotAttempts = 8
	// snapshotRetryMin is the pause before a broken snapshot stream is reopened. It doubles with each attempt.
	snapshotRetryMin = 100 * time.Millisecond
	// snapshotRetryMax limits the pause between failed snapshots for one replica, which doubles from snapshotRetryMin.
	// It is also how long a repaired receiver may have to wait.
	snapshotRetryMax = 15 * time.Second
	// snapshotStallTime is how long a sender waits for a receiver that makes no progress, while other snapshots may
	// wait for its slot. A working disk takes snapshotCreditBytes much sooner. At the end, the receiver also gets the
	// time to read all files at snapshotVerifyBytesPerSecond.
	snapshotStallTime            = time.Minute
	snapshotVerifyBytesPerSecond = 4 << 20
	// snapshotResumeWithin is how long a receiver keeps a partial snapshot after its stream broke. The longest pause
	// between two of the sender's snapshotAttempts is 6.4 s.
	snapshotResumeWithin = 30 * time.Second
	// ChecksumPageBytes is the amount of data hashed by one request: a fraction of a second's work, far below
	// RequestTimeout. ChecksumBytesPerSecond limits the total rate of a node: half of that for snapshots, because
	// checks are never urgent. ChecksumsAtOnce limits the parallel requests.
	ChecksumPageBytes      = 4 << 20
	ChecksumBytesPerSecond = 32 << 20
	ChecksumsAtOnce        = 2
	// watchPullBytes limits a page of changes in memory: the most that fits between nodes, half of MaxFrameBytes.
	watchPullBytes = base.MaxFrameBytes / 2
	// changesCachePages is the number of pages that one scan of the history collects. The unread pages of the last
	// changesCacheScans scans are kept while they are requested at least every changesCacheTime. That takes 32 MiB, and
	// twice as much for each running scan. It reduced the time of a watch that was a million revisions behind, with
	// keys in random order, to a third.
	changesCachePages = 4
	changesCacheScans = 2
	changesCacheTime  = 5 * time.Second
	// ArchiveLeases limits the leases in a page, some tens of bytes each.
	ArchiveLeases = 10_000
	// watchdogInterval separates the checks for stuck loops. A check counts against a loop only if a synced write takes
	// at most watchdogFastSync, which a disk or machine under strain does not achieve. The support loop does little
	// work, and none on the disk. The first pass of another loop may load a hundred thousand ranges.
	watchdogInterval   = time.Second
	watchdogFastSync   = 100 * time.Millisecond
	supportStuckChecks = 10
	loopStuckChecks    = 60
)
