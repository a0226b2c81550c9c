package engine

// Limits, sizes and intervals, each with its reason.
const (
	// openTablesMax limits the tables that are kept open. It is Pebble's default.
	openTablesMax = 1000
	// BlockCacheBytes is the size of a node's Pebble block cache.
	BlockCacheBytes = 32 << 20
	// WriteBackBytes is how much data a snapshot file accumulates before the engine starts to write it back to disk.
	// Pebble uses the same value for its own SSTables.
	WriteBackBytes = 512 << 10
	// SnapshotsInFlight limits the snapshots that a node sends concurrently, and those that it receives.
	SnapshotsInFlight = 2
)
