package simulate

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// simNodes, simRanges, simSteps and simStatements limit a simulated allocation, in case of a typing error in a
	// scenario. Nodes and ranges: ten times the largest cluster for which the allocator was measured. Steps: a month in
	// steps of a second. Statements: a long scenario.
	simNodes      = 10_000
	simRanges     = 10_000_000
	simSteps      = 30 * 24 * 3600
	simStatements = 10_000
	// simSamples limits the recorded and plotted states of a simulated cluster. Longer runs are sampled less often.
	simSamples = 720
	// simAfter ends a simulation that does not settle after its last event. It has settled when no planner has wanted a
	// change for simQuiet.
	simAfter = 4 * time.Hour
	simQuiet = time.Minute
)
