package engine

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
)
