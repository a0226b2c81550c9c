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
	maxChecksPerStep = 10_000
	// LeaseRevokesAtOnce limits the pending revokes of a range's expired leases. It is enough to fill a few log
	// batches.
	LeaseRevokesAtOnce = 1024
	// LeaseRevokeRetry is the pause after a failed revoke.
	LeaseRevokeRetry = 500 * time.Millisecond
	// RevokeTimeout is how long the outcome of a revoke may remain unknown before the revoke is repeated.
	RevokeTimeout = 15 * time.Second
	// RemoteRevokeTimeout is how long another node may take to complete a revoke that it started. It is longer than
	// RequestTimeout, after which that node has succeeded or given up.
	RemoteRevokeTimeout = 10 * time.Second
)
