package engine

// Limits, sizes and intervals, each with its reason.
const (
	// openTablesMax limits the tables that are kept open. It is Pebble's default.
	openTablesMax = 1000
	// BlockCacheBytes is the size of a node's Pebble block cache.
	BlockCacheBytes = 32 << 20
	// StagedWriteOut is the amount of data written to a snapshot file before its writeback to disk starts, as for
	// Pebble's own sstables.
	StagedWriteOut = 512 << 10
	// SnapshotsInFlight limits the snapshots that a node sends concurrently, and those that it receives.
	SnapshotsInFlight = 2
)
