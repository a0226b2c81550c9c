package lessor

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// LessorInterval is the interval at which the leader of a range checks its client leases.
	LessorInterval = 250 * time.Millisecond
	// MaxStepGap is the longest gap between two checks that still counts as time during which the node was available.
	// It is several times the delays of a loaded machine, and less than the shortest TTL.
	MaxStepGap = time.Second
	// MinStepInterval is the minimum pause between checks, and so may delay an expiry by as much. It batches the work:
	// with a million leases, thousands are due each second.
	MinStepInterval = 20 * time.Millisecond
	// maxChecksPerStep limits the leases that one Step examines, to some milliseconds of work.
	maxChecksPerStep = 10_000 // varies in [1, 10_000]
	// LeaseRevokesAtOnce limits the pending revokes of a range's expired leases. It is enough to fill a few log
	// batches.
	LeaseRevokesAtOnce = 1024 // varies in [16, 1024]
	// LeaseRevokeRetry is the pause after a failed revoke.
	LeaseRevokeRetry = 500 * time.Millisecond
	// RevokeTimeout is how long the outcome of a revoke may remain unknown before the revoke is repeated.
	RevokeTimeout = 15 * time.Second
	// RemoteRevokeTimeout is how long another node may take to complete a revoke that it started. It is longer than
	// RequestTimeout, after which that node has succeeded or given up.
	RemoteRevokeTimeout = 10 * time.Second
	// MinCheckpointInterval is the interval at which the lessor looks for deadlines to store. It is half of the
	// shortest TTL.
	MinCheckpointInterval = time.Second
	// MaxCheckpointInterval limits the counted time that a lease gets back in a failover. A range whose leases are all
	// long writes one small entry per interval.
	MaxCheckpointInterval = 30 * time.Second
	// checkpointsPerTTL and checkpointsPerTenure shorten that interval, so that the stored clock lags by at most a
	// twentieth of a lease's TTL, and an eighth of the time since the election.
	checkpointsPerTTL    = 20
	checkpointsPerTenure = 8
	// maxCheckpointLeases limits the expiries that one checkpoint stores, and those that it removes. They take some
	// 100 KB, and occupy the applier for tens of milliseconds.
	maxCheckpointLeases = 5000 // varies in [16, 5000]
	// maxLeasesPerScan limits the search for deadlines to store, to some milliseconds of work.
	maxLeasesPerScan = 100_000 // varies in [16, 100_000]
)
