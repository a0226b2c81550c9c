package lessor

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// LessorInterval is the interval at which the leader of a range checks its client leases. A gap of up to LessorLate
	// between checks counts as time during which the node was available: several times the delays of a loaded machine,
	// and less than the shortest TTL. LessorSoonest is the minimum pause between checks, and the maximum delay that it
	// adds to an expiry; with a million leases, thousands are due each second. lessorLooks limits the leases per check,
	// some milliseconds of work.
	LessorInterval = 250 * time.Millisecond
	LessorLate     = time.Second
	LessorSoonest  = 20 * time.Millisecond
	lessorLooks    = 10_000
	// LeaseRevokesAtOnce limits the pending revokes of a range's expired leases: enough to fill a few log batches.
	// LeaseRevokeRetry is the pause after a failed one. LeaseRevokePatience is how long the outcome of a revoke may
	// remain unknown before it is repeated. LeaseEndingPatience is how long another node may take to complete a revoke
	// that it started: longer than RequestTimeout, after which it has succeeded or given up.
	LeaseRevokesAtOnce  = 1024
	LeaseRevokeRetry    = 500 * time.Millisecond
	LeaseRevokePatience = 15 * time.Second
	LeaseEndingPatience = 10 * time.Second
)
