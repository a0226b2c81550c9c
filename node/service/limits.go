package service

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// HealthTimeout limits a health probe, whose checks run in parallel: half of a kubelet's default timeout.
	HealthTimeout = 500 * time.Millisecond
	// SnapshotStallTimeout is how long a client may read nothing of a snapshot before the transfer is aborted. An open
	// snapshot prevents the release of disk space.
	SnapshotStallTimeout = time.Minute
)
