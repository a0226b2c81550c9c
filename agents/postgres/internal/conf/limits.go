package conf

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// maxReplayDelay is the longest recovery_min_apply_delay that PostgreSQL accepts, in whole days.
	maxReplayDelay = 24 * 24 * time.Hour
	// MinKeepWALBytes is the least wal_keep_size of a server with an archive. It covers a second of a busy primary.
	MinKeepWALBytes = 128 << 20
	// alterSystemWait is how long an urgent change of the parameters waits for an ALTER SYSTEM before it ends the
	// session. The statement usually takes a few syncs of the disk, and the wait can add to a failover.
	alterSystemWait = time.Second
	// otherWriterWait is how long a change of a configuration file waits for a writer such as ALTER SYSTEM.
	// A failover may depend on that change. A temporary file older than otherWriterAge was left by a crash.
	otherWriterWait = time.Second
	otherWriterAge  = 10 * time.Second
	// minSizedMemory gives a server the least buffers with which it works well enough to report that it lacks memory.
	minSizedMemory = 64 << 20
	// maxParallelWorkers is the highest max_parallel_workers that PostgreSQL accepts.
	maxParallelWorkers = 1024
)
