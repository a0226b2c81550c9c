package simulate

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// These limits keep a typing error in a scenario from exhausting memory or time. maxNodes and maxRanges are ten
	// times the largest cluster for which the allocator was measured. maxSteps is a month in steps of one second.
	maxNodes      = 10_000
	maxRanges     = 10_000_000
	maxSteps      = 30 * 24 * 3600
	maxStatements = 10_000
	// A simulated cluster has settled when no planner has wanted a change for quietPeriod. After an event, a run waits
	// at most settleTimeout for the cluster to settle.
	settleTimeout = 4 * time.Hour
	quietPeriod   = time.Minute
)
