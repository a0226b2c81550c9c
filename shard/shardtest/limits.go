package shardtest

import "time"

const (
	// checkTimeout limits one check. It is many times what a check takes on a loaded machine.
	checkTimeout = time.Minute
	// refusalWait is how long a check waits for a call that must not succeed. On a slow machine the check may miss a
	// bug, but it never fails a correct database.
	refusalWait = 200 * time.Millisecond
	// pollInterval is the time between two calls of Status.
	pollInterval = 5 * time.Millisecond

	// raftPatience limits each wait for a shard.Raft. It is many times what an election takes on a loaded machine.
	raftPatience = 30 * time.Second
	// raftCallTimeout is the time after which Cairn cancels a call of a shard.Raft, and repeats it.
	raftCallTimeout = 10 * time.Second
	// quietWait is how long a check watches a member that must not change. It covers several heartbeats. Like
	// refusalWait, it never fails a correct database.
	quietWait = time.Second
	// concurrentRaftChecks hides most of the waits for elections, but leaves a small machine time for heartbeats.
	concurrentRaftChecks = 8
	// maxTerm is the highest term that fits into an epoch.
	maxTerm = 1<<40 - 1
	// writerCount is the number of concurrent writers that keep a follower from reaching the end of the log.
	writerCount = 4

	// keyCount is the number of keys in a partitioned group. It is small, because each write waits for the disk.
	keyCount = 64
	// smallValueBytes is the size of a value if only its identity matters.
	smallValueBytes = 16
	// mediumShardBytes is far more than the messages of an election, and than a storage's error in estimating sizes.
	mediumShardBytes = 2 << 20
	// largeShardBytes is a size that a storage cannot read or copy within cutTolerance.
	largeShardBytes = 32 << 20
	// cutTolerance is the time that two cuts of a large shard may take beyond twice the time for an empty shard.
	cutTolerance = 5 * time.Millisecond
	// cutAttempts is how often a large shard is split and merged before its cuts count as slow. The attempts spread
	// over about 12 seconds.
	cutAttempts = 70
	// loadRequests is the number of reads before a split by load. It far exceeds the preceding writes.
	loadRequests = 2000
	// maxImages limits the crashes during one Cut, because each needs a restart.
	maxImages = 16
)
