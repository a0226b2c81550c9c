package replace

import (
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

// Limits, sizes and intervals, each with its reason.
const (
	// planTimeout limits the choice of a backup and a timeline, which reads dozens of small files from the repository.
	planTimeout = 2 * time.Minute
	// flushArchiveTimeout is how long a restore waits for the primary's archiver to complete another segment. A broken
	// archiver must not prevent a restore to an earlier target. After a failover, the inherited WAL may wait for
	// server.StopTimeout.
	flushArchiveTimeout = server.StopTimeout + 15*time.Second
	// drillPatience is how long a test restore continues after Cairn has last asked for it. shard.DrillRestore sets it.
	drillPatience = time.Minute
	// maxReplayRuns limits the starts of a server that replays the archive. It may need one each to meet a new
	// tablespace, to find the end of the archive, to stop there, and to record its position.
	maxReplayRuns = 4
	// A sentry acts if free < min(sentryBytes, size/sentryDivisor). That is half of disk.Reserve, so a running agent
	// acts first.
	sentryBytes   = 512 << 20
	sentryDivisor = 20
	// A sentry pauses for one millisecond per reserveBytesPerMillisecond of disk.Reserve, and at most for
	// maxSentryPause. At 5 GB/s, a program writes a quarter of the reserve in that time.
	reserveBytesPerMillisecond = 20_000_000
	maxSentryPause             = 50 * time.Millisecond
	// upgradeReplayIdle is how long an upgrade waits for a standby whose replay stands still. Writes may be waiting
	// too.
	upgradeReplayIdle = 10 * time.Second
	// upgradeIdleFactor multiplies unresponsive_after for a pg_upgrade that does no work. The default of a minute
	// outlasts the sync of a large file. A wrong verdict only makes the upgrade go back.
	upgradeIdleFactor = 12
	// trialTimeout limits the start of a new version, which has no WAL to replay.
	trialTimeout = time.Minute
	// remoteReadBytes is how much of a file one query fetches. At 1 Mbit/s, that takes less than server.InspectTimeout.
	remoteReadBytes = 1 << 20
	// An upgrade needs upgradeSpareBytes + catalogCopies * (size of the catalogs) of free space. The copies are the
	// dump, the new catalogs, their WAL and the skeleton. The spare bytes are for an empty database and its first
	// segments.
	upgradeSpareBytes = 256 << 20
	catalogCopies     = 4
)
