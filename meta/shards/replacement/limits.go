package replacement

import "time"

// Limits and intervals, each with its reason.
const (
	// shortPatience is how long a step waits for a copy that does not answer, while an operator waits for the checks,
	// or clients wait for the stopped shard. It covers the restart of a node or an agent.
	shortPatience = 15 * time.Second
	// watchdogInterval is how often the leader of a stopped shard checks that an operation still drives the shard. Most
	// stops are shorter, and so cause no check. The leader goes back after the checks have failed for shortPatience.
	watchdogInterval = 5 * time.Second
	// longPatience applies to the other steps. Giving up may discard hours of work, so it covers a reboot.
	longPatience = 3 * time.Minute
	// observerGrace is how long a stopped shard waits for other copies after the voting copies are complete. Without
	// it, a healthy observer that happens to finish last would have to copy the whole database.
	observerGrace = 2 * time.Second // varies in [10 * time.Millisecond, 2 * time.Second]
	// stallTimeout is how long a stopped shard waits for a restore that reports no progress. It lets a backup tool time
	// out and try again. Upgrades have no such limit, because a converter may work for hours without a report.
	stallTimeout = 5 * time.Minute
	// maxAttempts limits how many sources an operation tries. Three cover all copies of a usual shard.
	maxAttempts = 3
	// progressInterval is the shortest time between two records that differ only in their progress.
	progressInterval = time.Second // varies in [100 * time.Millisecond, time.Second]
	// maxTextBytes limits the options, and each text from a storage. maxNotes limits the notes. All of them are stored
	// with the operation.
	maxTextBytes = 4 << 10
	maxNotes     = 32
)
