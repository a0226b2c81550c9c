package engine

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// openTablesMax limits the tables that are kept open. It is Pebble's default.
	openTablesMax = 1000
	// BlockCacheBytes is the size of a node's Pebble block cache.
	BlockCacheBytes = 64 << 20
	// rowCacheBytes limits the row cache, which then holds about 16,000 keys with values of 256 bytes. A row takes
	// rowOverheadBytes beside its key and value. Above maxRowBytes, sending a row costs more than finding it.
	rowCacheBytes    = 8 << 20
	rowOverheadBytes = 128
	maxRowBytes      = 4 << 10
	// rowCounters is the number of counters of writes. A write outdates all rows that share its counter.
	rowCounters = 1 << 15
	// WriteBackBytes is how much data a snapshot file accumulates before the engine starts to write it back to disk.
	// Pebble uses the same value for its own SSTables.
	WriteBackBytes = 512 << 10
	// SnapshotsInFlight limits the snapshots that a node sends concurrently, and those that it receives.
	SnapshotsInFlight = 2
	// The reserve takes 1/reserveFraction of the file system, and at most maxReserveBytes. A memtable takes at most
	// 1/logFileFraction. So the reserve holds 16 memtables: the flushes of a restart, and a compaction out of level 0.
	reserveFraction = 8
	maxReserveBytes = 256 << 20
	logFileFraction = 128
	// compactionFraction is the divisor for the share of a large store that one compaction may rewrite.
	compactionFraction = 16
	// ampleReserveDelay is how long a store on a disk with ample space runs without a reserve. The short-lived nodes of
	// tests, also of programs that embed Cairn, would otherwise take gigabytes.
	ampleReserveDelay = 30 * time.Second
	// ampleFreeBytes is the free space that even a fast disk takes several seconds to write.
	ampleFreeBytes = 8 << 30
	// reserveStepBytes is how much of the reserve a failed write frees. It is small, because the process that has
	// filled the disk may take what is left over. A write is tried 2^reserveRetryLayers times, which frees enough
	// for any write.
	reserveStepBytes   = 512 << 10
	reserveRetryLayers = 5
	// spaceCheckBytes is how much a compaction or a snapshot writes between two measurements of the free space.
	spaceCheckBytes = 256 << 10
	// postponeTime is the pause after a compaction has found no space. Pebble would repeat the compaction at once.
	postponeTime = 2 * time.Second
	// rereadBytes bounds the buffer of ConfirmRead. It is the size of the blocks in which Pebble reads its logs.
	rereadBytes = 32 << 10
)
