package rebuild

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// copyRateWait is how long a clone waits for its limit. A node sends it within a second.
	copyRateWait = 3 * time.Second
	// cloneStallTimeout is how long the backup tool may write nothing before the copy is cloned from the primary
	// instead. It leaves time for the tool's own retries, and for the final sync of the files.
	cloneStallTimeout = 10 * time.Minute
	// donorTimeout is how long a standby may take to answer while it is cloned. It is generous, because the clone loads
	// its disk, and then starts again from the primary.
	donorTimeout = 20 * time.Second
	// fetchAheadBytes limits the WAL from the archive that waits in a standby's pg_wal: some seconds of replay.
	fetchAheadBytes = 256 << 20
	// fetchedReplayTimeout is how long a standby may show no progress on WAL from the archive before it is cloned.
	// It is generous, because the clone costs far more than the wait.
	fetchedReplayTimeout = 10 * time.Minute
	// A copy is cloned from a backup if the WAL since then is at most max(size of the backup, minReplayBytes).
	minReplayBytes = 1 << 30
)
