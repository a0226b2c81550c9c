package shardkv

import "time"

const (
	// drillDeletes is the number of rows that a drill deletes at once. Their keys stay far below maxTxnBytes.
	drillDeletes = 1000
	// logKeep is the number of committed records that a log keeps. A follower that is further behind gets a snapshot.
	logKeep uint64 = 1000 // varies in [16, 1000]
	// logMax replaces logKeep while a follower is catching up. It bounds the log that a slow observer holds back.
	logMax = 1_000_000
	// batchBytes is the size at which a message is sent. It is small, so that copying a shard does not delay writes.
	batchBytes = 256 << 10 // varies in [256, 256 << 10]
	// logBatchBytes is the same size for the records of one shard. It is larger, so that a follower that has fallen
	// behind receives more in each round trip than the others.
	logBatchBytes = 2 << 20 // varies in [16 << 10, 2 << 20]
	// maxTxnBytes limits a transaction, so that messages stay below gRPC's size limit.
	maxTxnBytes = 1 << 20
	// windowBytes is gRPC's flow control window. A fixed size saves the pings with which gRPC would estimate it.
	windowBytes = 4 << 20
	// streamWorkers is the number of goroutines that gRPC reuses, which saves growing a new stack for each request.
	streamWorkers uint32 = 64 // varies in [1, 64]
	// memtableBytes is the size to which Pebble's memtables grow. With the default, a shard of gigabytes spends most of
	// its time on compactions.
	memtableBytes = 32 << 20
	// maxMemtables is the number of full memtables at which writes wait for a flush.
	maxMemtables = 4
	// cacheBytes is the size of Pebble's cache, from which Pebble subtracts the memtables.
	cacheBytes = maxMemtables*memtableBytes + 64<<20
	// chunkBytes is the size above which a chunk is divided. Requests wait while half of it is read.
	chunkBytes = 2 * batchBytes
	// maxLoadSamples is the number of requests whose keys a leader remembers. Their median is within about 5% of the
	// middle of the load.
	maxLoadSamples = 512 // varies in [64, 512]
	// minLoadSamples is the number of requests below which a leader proposes no split by load.
	minLoadSamples = 16
	// loadWindow is the age above which a request does not count for a split by load, because a hot spot may move.
	loadWindow = 10 * time.Second
	// minFreeBytes is the free disk space below which the node refuses new copies, and does not continue after it has
	// found the disk full. It is enough to flush a memtable.
	minFreeBytes uint64 = 64 << 20 // varies in [64 << 10, 64 << 20]
	// idleSyncInterval is how often an idle database tests its disk. Cairn then reports a hung disk within 15 s.
	idleSyncInterval = 3 * time.Second
	// maxLeaderWait is how long a request waits for a leader. It is longer than a hand-over takes on a fast network.
	maxLeaderWait = 100 * time.Millisecond
	// maxPause is how long a leader holds requests from the start of Yield or Lead. These calls wait for followers,
	// so it covers the time that Cairn needs to remove a silent follower from the in-sync set.
	maxPause = time.Second
	// maxStepWait is how long a paused leader holds requests after each step of a hand-over or a cut. The next step
	// takes up to two round trips. If it does not arrive, another copy may already serve, for example because Cut has
	// failed on this node. So the wait must be shorter than a failover.
	maxStepWait = 500 * time.Millisecond
	// leasePoll is the first pause of a request that waits for the lease, which usually starts just after Lead.
	leasePoll = 200 * time.Microsecond
	// maxLag is how long a follower may take to acknowledge records and still count as caught up.
	maxLag = time.Second
	// stallInterval is how often a leader looks for stalled followers while it waits. It adds little to
	// shard.StallTimeout.
	stallInterval = 50 * time.Millisecond
	// retryPause is the pause after a failed connection. It is short, because a restarted process soon leads again.
	retryPause = 100 * time.Millisecond
	// maxSnapshotPause limits the pause between failed snapshots. It is below 4 s, because Cairn avoids a node with a
	// failing copy only for that long after the last failure.
	maxSnapshotPause = 3 * time.Second
	// pingInterval is how often gRPC checks for a dead connection. gRPC allows no shorter interval.
	pingInterval = 10 * time.Second
	// pingTimeout is how long gRPC waits for the answer to a ping. It also limits TCP's retransmissions, whose backoff
	// would stall a connection long after a partition ends.
	pingTimeout = 3 * time.Second
	// closeTimeout is how long Close waits for running requests, which may never reach a majority.
	closeTimeout = time.Second
)
