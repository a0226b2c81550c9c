package policy

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Limits, sizes and intervals, each with its reason.
const (
	// defaultFailoverAfter outlasts most pauses of a busy machine, and is close to etcd's election timeout.
	defaultFailoverAfter = 1500 * time.Millisecond
	// maxFailoverAfter is the upper limit of failover_after. A longer wait could lock an operator out: the setting
	// cannot be lowered while Cairn's own ranges wait for a leader.
	maxFailoverAfter = 5 * time.Minute
	// defaultMaxLoss outlasts the lag of a burst of writes or of a reconnection, so it delays no ordinary failover.
	// leastMaxLoss exceeds the lag up to which a storage reports that a follower has caught up.
	defaultMaxLoss = 10 * time.Second
	leastMaxLoss   = 3 * time.Second
	// defaultSplitBytes lets a shard move within seconds, and is CockroachDB's limit for a range.
	defaultSplitBytes = 512 << 20
	// defaultMergeAfter outlasts the pauses of a load, such as the restart of an application.
	defaultMergeAfter = 10 * time.Minute
	// defaultMaxShards allows for more than a terabyte, and stops a limit that is far too low before it does harm.
	defaultMaxShards = 4096
	// defaultSnapshotDir is the directory that the systemd unit creates beside the store.
	defaultSnapshotDir = "/var/lib/cairn-snapshots"
	// defaultSnapshotKeep is a week of daily snapshots. Each may be as large as all keyspaces.
	defaultSnapshotKeep = 7
	// maxWitnesses keeps the witnesses a minority of the voters.
	maxWitnesses = base.MaxVoters / 2
	// maxShardPolicies limits the shards of a group that have their own policy. They share one record, which every node
	// reads periodically.
	maxShardPolicies = 256
	// policyPauseLatencyPermille is the default write latency, relative to the normal one, above which moves pause. The
	// documentation promises it to operators.
	policyPauseLatencyPermille = 2000
)
