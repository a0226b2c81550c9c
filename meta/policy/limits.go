package policy

// Limits, sizes and intervals, each with its reason.
const (
	// maxShardPolicies limits the shards of a group that have their own policy. They share one record, which every node reads periodically.
	maxShardPolicies = 256
	// policyPauseLatencyPermille is the default write latency, relative to the normal one, above which moves pause. The documentation promises it to
	// operators.
	policyPauseLatencyPermille = 2000
)
