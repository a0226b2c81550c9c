package maintenance

import (
	"time"

	"github.com/cairndb/cairn/node/store"
)

// Limits, sizes and intervals, each with its reason.
const (
	// OwnHistory is how long old versions in Cairn's own keyspaces (root, meta, sys) are kept. They have no watches,
	// and the longest reader, which pages through the index at one revision, needs minutes for a million ranges. The
	// value is much higher than that, because each compaction scans the whole range.
	OwnHistory = time.Hour
	// checkParallelRanges is the number of ranges that a consistency check compares in parallel. A node may have to
	// serve as many pages at once.
	checkParallelRanges = 4 // varies in [1, 4]
	// checkParallelRequests limits the parallel requests of a check while it reads the descriptors of ranges.
	checkParallelRequests = 16 // varies in [4, 16]
	// checkSnapshots is the number of times a difference must be seen before it is reported, and checkSnapshotPause the
	// pause in between. The index lags by moments, or by seconds if the leader of a range fails.
	checkSnapshots     = 6
	checkSnapshotPause = time.Second
	// checkProbeTimeout limits a request for the state of a range. It is longer than an election.
	checkProbeTimeout = 3 * time.Second
	// checkTries limits how often a check repeats a request, and how often it restarts a range that was compacted,
	// split or moved during the comparison.
	checkTries = 8
	// scrubDelay is the time from a node's start to its first background comparison. It has usually caught up by then.
	scrubDelay = time.Minute // varies in [5 * time.Second, time.Minute]
	// scrubInterval is the pause between two rounds over the replicas that have changed.
	scrubInterval = 10 * time.Minute // varies in [20 * time.Second, 10 * time.Minute]
	// scrubIdleInterval is how often a replica without changes is compared, which wakes its range.
	scrubIdleInterval = 24 * time.Hour
	// scrubPause is the pause after each range. A node then keeps about ten idle ranges awake at a time, and can
	// compare 40,000 in a day.
	scrubPause = 2 * time.Second // varies in [100 * time.Millisecond, 2 * time.Second]
	// scrubPagePause limits a background comparison to 1 MiB per second and replica.
	scrubPagePause = time.Second * store.ChecksumPageBytes / (1 << 20)
	// recheckInterval is the pause between the comparisons of a replica that differs. An operator who has repaired the
	// replica waits this long for the warning to end.
	recheckInterval = 30 * time.Second // varies in [5 * time.Second, 30 * time.Second]
	// saveAttempts limits the attempts of one step of a snapshot. That is enough to ride out an election, while an
	// outage still fails the snapshot.
	saveAttempts = 3
	// recordsPerPage limits a read of `sys` for a snapshot. Most records are small, but a document may have 1 MiB.
	recordsPerPage = 16 // varies in [1, 16]
	// scheduleInterval is how often a node looks at its scheduled snapshots, and repeats one that has failed.
	scheduleInterval = time.Minute
	// snapshotGrace is how long a scheduled snapshot may be due before the node warns. It reads 50 GiB in that time.
	snapshotGrace = 15 * time.Minute
	// scheduleStopTimeout limits a stopping node's wait for a scheduled snapshot, whose directory may hang.
	scheduleStopTimeout = 3 * time.Second
	// snapshotReserveBytes is the space that a scheduled snapshot leaves free, unless a tenth of the disk is less. It
	// looks at the disk after each snapshotCheckBytes.
	snapshotReserveBytes = 2 << 30
	snapshotCheckBytes   = 8 << 20
	// restoreClockMargin is how far the clock of a restoring machine may be behind those of the lost cluster.
	restoreClockMargin = 5 * time.Minute
	// defragmentCatchUp limits how long a defragmentation waits for replicas that lag or have no leader. It is well
	// below etcdctl's time-out of 5 s.
	defragmentCatchUp = time.Second
	// spaceInterval is the interval at which the free disk space is measured. busySpaceInterval applies while a disk
	// without ample space gets writes, of which a node applies a few megabytes in that time.
	spaceInterval     = time.Second
	busySpaceInterval = 10 * time.Millisecond
	// reclaimRetry is the pause after a compaction of the engine has found no space. An attempt costs seconds of I/O.
	reclaimRetry = 10 * time.Second
	// quotaInterval is the interval at which a store's size is checked. A store can exceed its quota by what is written
	// during one interval.
	quotaInterval = 250 * time.Millisecond
	// maxUnreportedAhead is how far the revisions of a range may be ahead of the clock before KeyspacesAheadOfClock
	// reports the range. A restore with the recommended --bump-revision puts them up to 17 minutes ahead, and the clock
	// catches up with them before an operator could act.
	maxUnreportedAhead = 20 * time.Minute

	// restoreBatchBytes limits the size of a write batch, so that a restore needs little memory.
	restoreBatchBytes = 1 << 20 // varies in [1, 1 << 20]

	// partLen is the number of descriptors in one part of a survey: far below a message's limit, unless keys are very
	// long.
	partLen = 500 // varies in [1, 500]
)
