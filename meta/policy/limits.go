package policy

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// defaultFailoverAfter outlasts most pauses of a busy machine, and is about etcd's time to an election.
	// serverFailoverAfter applies to a database whose server is restarted by a failover, which ends all its sessions.
	// Beyond maxFailoverAfter, an operator is quicker, and Cairn's own ranges could not even store a correction.
	defaultFailoverAfter = 1500 * time.Millisecond
	serverFailoverAfter  = 5 * time.Second
	maxFailoverAfter     = 5 * time.Minute
	// maxShardPolicies limits the shards of a group that have their own policy. They share one record, which every node
	// reads periodically.
	maxShardPolicies = 256
	// policyPauseLatencyPermille is the default write latency, relative to the normal one, above which moves pause. The
	// documentation promises it to operators.
	policyPauseLatencyPermille = 2000
)
