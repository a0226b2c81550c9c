package raftgroup

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// TickInterval is the interval of a leader's heartbeats, and ElectionTicks the election timeout in ticks: etcd's
	// defaults, 100 ms and 1 s. Usually the followers notice a lost leader earlier, because their nodes withdraw
	// support from its node (fortify.go).
	TickInterval  = 100 * time.Millisecond
	ElectionTicks = 10
	// maxReadRounds limits the pending ReadIndex rounds of a range. With this many, new reads rarely have to wait for
	// an older round, and a loaded leader still answers many reads with each heartbeat.
	maxReadRounds = 4 // varies in [1, 4]
	// maxMessageBytes limits the size of the entries in one MsgApp. It is far below the size limit of a transport
	// frame.
	maxMessageBytes = 1 << 20 // varies in [1 << 10, 1 << 20]
	// maxBatchBytes limits an entry with several commands. At this size, the overhead per entry is below 1 %. Larger
	// entries would defeat the limits that count entries instead of bytes.
	maxBatchBytes = 64 << 10 // varies in [1, 64 << 10]
	// maxApplyBytes limits the entries of one apply batch, so that a single range cannot occupy an applier for long.
	maxApplyBytes = 4 << 20 // varies in [64, 4 << 20]
	// maxUncommittedBytes limits a leader's proposed but uncommitted entries. Further proposals are throttled.
	maxUncommittedBytes = 64 << 20
	// maxInflightMessages and maxInflightBytes limit the unacknowledged appends of one range to one follower: half of
	// FrameQueueBytes, so that one range cannot fill the queue of a peer.
	maxInflightMessages = 256 // varies in [8, 256]
	maxInflightBytes    = 16 << 20
	// logKeepEntries and LogKeepBytes limit the applied entries that remain in the log, so that a follower that was
	// briefly away catches up from the log instead of a snapshot. The number of entries is etcd's default
	// (SnapshotCatchUpEntries). The size is a sixth of the capacity of the log segments (kv/segments), so that most
	// entries are truncated before they would have to be moved to the storage engine.
	logKeepEntries = 5_000 // varies in [20, 5000]
	LogKeepBytes   = 8 << 20
	// recentEntriesBytes limits the applied entries that a leader caches for followers that are slightly behind: some
	// hundred entries, or a few batches at full load.
	recentEntriesBytes = 128 << 10 // varies in [1, 128 << 10]
	// candidatesPerLoop limits the concurrent elections of one loop's replicas: enough to fill a disk batch and a
	// network frame, few enough that the votes arrive before the candidates retry.
	candidatesPerLoop = 256 // varies in [8, 256]
	// electionRoundTrips is the number of round trips for which a candidate waits while other replicas queue to
	// campaign. The pre-vote and the vote need one each. Two more allow for disk syncs and for a growing load.
	electionRoundTrips = 4
	// BarrierDuration is the maximum lifetime of a barrier, in case its reader fails: many times the time needed to
	// acquire barriers on all ranges of a read, and short enough to go unnoticed by clients.
	BarrierDuration = 500 * time.Millisecond
	// barriersPerRange limits the active and waiting barriers of a range. Further ones are throttled.
	barriersPerRange = 256
	// maxDeferredProposals and maxDeferredBytes limit the proposals that wait for the barriers of a range. They cover
	// what a fully loaded leader receives during the normal lifetime of a barrier, which is a few milliseconds.
	maxDeferredProposals = 4096
	maxDeferredBytes     = 8 << 20
	// maxEarlyVotes limits the vote requests that a loop keeps for ranges that it does not have yet: one for each range
	// split off within the last second.
	maxEarlyVotes = 1024
)
