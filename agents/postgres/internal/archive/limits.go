package archive

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// FullDiskBytes is the free space below which a copy cannot take over. It holds four segments of WAL, and a
	// promotion needs two at once.
	FullDiskBytes = 64 << 20
	// A standby gives up replayed WAL to keep standbyReserveFactor times the space free at which its disk would be
	// almost full. It thus has time for a restartpoint.
	standbyReserveFactor = 2
	// Its budget for WAL moves in steps of reserve/walBudgetSteps, because each change reloads the server.
	walBudgetSteps = 4
	// minTrimBytes is the least WAL for whose removal a standby asks its primary for a checkpoint: two segments.
	minTrimBytes = 32 << 20
	// archiveOverdue is how long a segment may wait for the archiver before that counts as a failure.
	archiveOverdue = 30 * time.Second
	// RepositoryTimeout limits reading the list of backups, and creating the repository. Both move a few small files.
	RepositoryTimeout = 30 * time.Second
	// unusedRepositoryAfter is how long a primary may take to set up the repository before its standbys report that.
	unusedRepositoryAfter = 3 * ArchiveRetryInterval
	// TransferTimeout limits the transfer of one segment to or from the archive. It is above pgBackRest's io-timeout.
	TransferTimeout = 2 * time.Minute
	// repositoryCheckInterval is how often each copy reads a healthy repository, which may charge for each request.
	repositoryCheckInterval = time.Minute
	// ArchiveRetryInterval is the pause after a failure of the archive. The server logs three errors for each attempt.
	ArchiveRetryInterval = 5 * time.Second
	// acceptBackupTimeout is how long the primary waits for a standby to start a backup. The standby looks once a
	// second, unless it has another tool.
	acceptBackupTimeout = 10 * time.Second
	// maxSuspectFiles limits the files of a damaged backup that the agent checks in its copy. Each may have 1 GiB.
	maxSuspectFiles = 20
	// MaxTimelineGap is the number of missing history files in a row after which a restore stops looking for a newer
	// timeline. A timeline has no file if its leader failed before it had archived anything.
	MaxTimelineGap = 10
)
