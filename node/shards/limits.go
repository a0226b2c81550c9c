package shards

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// observerContactWait is how long after its start a node waits for a shard's observers before its copy leads. It
	// covers several attempts to connect over a long link. If the observers are down, it prolongs an outage once.
	observerContactWait = 5 * time.Second
	// fenceTimeout limits one call of Fence on another node. A copy answers after one sync.
	fenceTimeout = 2 * time.Second
	// After maxShortFences calls that have timed out in one election, a copy gets longFenceTimeout, which doubles
	// up to longCallTimeout. A server that restarts usually answers one of the short calls.
	maxShortFences   = 3
	longFenceTimeout = 10 * time.Second
	// longFenceExpiry is how long a long call continues after the last round has started to wait for it. It allows for
	// a round and the pause after it. Other calls for that copy have to wait meanwhile.
	longFenceExpiry = 3 * fenceTimeout
	// effectTimeout limits the call of Status with which a copy refreshes its conditions for an answer to Fence. That
	// answer must not be lost because of it.
	effectTimeout = 200 * time.Millisecond
	// fenceInsistence is how long one round of an election repeats a call of Fence that fails. It allows for a sync.
	fenceInsistence = 250 * time.Millisecond
	// ownFenceGrace is how long a new leader waits for its own storage once the other answers suffice to choose another
	// copy. The local copy usually holds as much data, and choosing it saves a transfer of leadership.
	ownFenceGrace = 250 * time.Millisecond
	// cutWait is how long Fence and Follow of a new shard wait for the local Cut. It allows for several syncs. After
	// that, a copy on another node gets the chance to lead.
	cutWait = 500 * time.Millisecond
	// concurrentHolders limits the shards about which an outdated copy asks other nodes at once.
	concurrentHolders = 16 // varies in [1, 16]
	// indexPage is the number of descriptors that an outdated copy reads at once. It usually needs one or two.
	// indexTimeout limits that read, during which the copy does not notice what its local replicas learn.
	indexPage    int64 = 16 // varies in [4, 16]
	indexTimeout       = 2 * time.Second
	// callTimeout limits Follow, Confirm and Cut. longCallTimeout is how long Drop, SetAside and Lead may make no
	// progress. Those calls may have to delete or recover much data.
	callTimeout     = 10 * time.Second
	longCallTimeout = 5 * time.Minute
	// A storage refuses a copy after refusalFailures failures over at least refusalTime. The refusal holds for
	// refusalTime after the last failure, so that the scheduler's next request for a reservation sees it. Failures are
	// forgotten after failureTTL.
	refusalFailures = 3
	refusalTime     = 4 * time.Second
	failureTTL      = 10 * time.Minute
	// agentRestartTime is how long a new copy waits for a detached agent before the node refuses the copy. It is
	// generous because a refusal discards what was copied, and excludes the node for minutes.
	agentRestartTime = 20 * time.Second
	// maxUnhealthyCopies limits the copies that a heartbeat lists for one storage, to a few kilobytes.
	maxUnhealthyCopies = 1000
	// maxCopyWarnings limits the warnings about one group in a node's status, because all copies may share a fault.
	maxCopyWarnings = 10 // varies in [1, 10]
	// monitorInterval is the interval at which a storage's rate of copying adapts. The status of its active copies is
	// read every sweepTicks intervals, together with that of sweepCopies idle ones, so that the cost of idle shards
	// does not depend on their number.
	monitorInterval = time.Second
	sweepTicks      = 5  // varies in [2, 5]
	sweepCopies     = 64 // varies in [8, 64]
	// peerRateTTL is how long another node's rate of copying applies. It outlasts two lost answers.
	peerRateTTL = 3500 * time.Millisecond
	// maxPacedShards limits the shards whose descriptors a node reads in each interval to find the other ends of its
	// transfers. It is the highest value of the policy moves_per_node.
	maxPacedShards = 64
	// stampInterval is the interval at which active copies get a new stamp. It costs each storage one sync, and limits
	// the age of a snapshot that is not recognized when it replaces a copy.
	stampInterval = time.Second
	// hungDiskTimeout is how long a storage may take to store its stamps before it counts as blocked. It is so long
	// that a disk that is merely busy raises no alarm.
	hungDiskTimeout = 5 * time.Second
	// blockageInterval is the interval at which a node reads the status of a blocked leader, to see its progress.
	blockageInterval = 2 * time.Second
	// majorityTimeout limits how long a new leader of an asynchronous shard keeps clients waiting for its followers,
	// after several failovers. It allows for one repeated attempt of a follower to connect.
	majorityTimeout = 2 * time.Second
	// resizerMemory is how long a node remembers the triggers of a shard that it no longer leads. It covers the time
	// until the shard's successors lead, or until the next epoch after a failed attempt.
	resizerMemory = time.Minute // varies in [10 * time.Second, time.Minute]
	// statusBatch limits the number of copies in one call of Status, to keep messages small.
	statusBatch = 1000 // varies in [8, 1000]
	// transferRetry is how long a leader waits for a transfer of leadership before it tries again. It allows for
	// several syncs. The leader adds the time of transferRoundTrips network round trips.
	transferRetry      = 500 * time.Millisecond
	transferRoundTrips = 4
	// loanPoll is the interval at which a leader looks for the end of a revoked loan. It adds to a failover.
	loanPoll = 5 * time.Millisecond // varies in [time.Millisecond, 20 * time.Millisecond]
	// handOverTimeout limits a planned hand-over. After that the leader continues.
	handOverTimeout = 5 * time.Second
	// leaveTimeout limits a request to leave the in-sync set, and the time for which a stopping node waits for the
	// result. The leader needs one commit. If it takes longer, it removes the copy when the node is gone.
	leaveTimeout = time.Second
	// checkTimeout limits the question whether another copy could take over, whose answer takes one synced write. The
	// answer is current for findingTTL, which covers the steps from an operator's request to the hand-over. A copy that
	// has recovered waits at most that long for the leadership.
	checkTimeout = 3 * time.Second
	findingTTL   = time.Second
	// recheckInterval is the interval at which a node repeats a Check that has found a fault. Each syncs a write.
	recheckInterval = 5 * time.Second
	// A leader asks a follower that lags for its progress every lagInterval. The follower is stuck after stuckTimeout
	// without progress, which allows for a reconnection, and for the start of a transfer.
	lagInterval  = 10 * time.Second
	stuckTimeout = 30 * time.Second
	// floorInterval is the interval at which the leader of an asynchronous shard looks at a voter that lags, and
	// positionTimeout limits its question to that voter. Both add to the loss that max_loss allows.
	floorInterval   = time.Second
	positionTimeout = 500 * time.Millisecond
	// cutOffInterval is the interval at which a former leader that is cut off looks for the end of that fault.
	cutOffInterval = 2 * time.Second
	// probeDialTimeout is how long a node tries to connect to a database. It allows for a round trip between
	// continents. probeTimeout adds the way to that node, and limits how long a probe without a result delays the
	// removal of a stalled follower.
	probeDialTimeout = 400 * time.Millisecond
	probeTimeout     = 2 * probeDialTimeout
	// probeOwnDialTimeout is how long a node tries to connect to its own database. That may never work if the endpoint
	// is a translated address, so the limit is below the time for which a leader waits anyway before a removal.
	probeOwnDialTimeout = 50 * time.Millisecond
	// probeInterval is the least interval between the probes of a leader that is cut off. It adds to the failover.
	probeInterval = 250 * time.Millisecond
	// reachedTTL is how long a node relies on another node having reached its database. So the elections that follow
	// the failure of one node share one probe.
	reachedTTL = time.Second
	// probeRest is the pause after a probe that has found no fault. The leader removes stalled followers meanwhile.
	probeRest = time.Second
	// convertTimeout limits the Confirm of a conversion, and so the time for which one failed copy can hold up writes.
	// A copy that has caught up needs a round trip, a sync, and perhaps a reload of its leader's settings.
	convertTimeout = 2 * time.Second
	// convertRecheck is the interval at which a leader asks whether all copies are ready for a conversion. They may
	// wait for an upgrade for days.
	convertRecheck = 5 * time.Second // varies in [time.Second, 5 * time.Second]
	// policyRetry is the pause after a failed conversion, or a failed hand-over for never_lead or an impairment. It is
	// many times as long as the attempt can delay clients.
	policyRetry = 30 * time.Second
	// prepareTimeout is how long PrepareYield and PrepareCut may make no progress. They may write a large buffer pool
	// to disk.
	prepareTimeout = time.Minute
	// abandonMemory is how long a node that stops skips a shard that it has failed to hand over. A restart follows its
	// hand-overs within ten seconds, or repeats them.
	abandonMemory = 15 * time.Second
	// planTimeout limits SplitKey and the allocation of IDs, so that an operator's request gets the reason in time.
	planTimeout = 4 * time.Second
	// reshardLongPoll is how long a request about a split or merge waits for news. A node cancels PrepareCut if the
	// leader has not asked about it for preparationTTL.
	reshardLongPoll = time.Second
	preparationTTL  = 4 * reshardLongPoll
	// reshardPoll is the interval at which a split or merge checks a condition. No client waits during that time.
	reshardPoll = 25 * time.Millisecond // varies in [5 * time.Millisecond, 100 * time.Millisecond]
	// catchUpTimeout is how long a split or merge waits for copies that lag, while the shards serve.
	catchUpTimeout = 5 * time.Second
	// stopStartTimeout is how long a split or merge waits for a leader to finish its previous step, such as a Confirm.
	stopStartTimeout = time.Second
	// gatherTimeout is how long the move of a shard to its neighbor's nodes may make no progress. The merge is
	// cancelled earlier if no copy has been built for gatherStallTimeout, which allows for several failed hand-overs.
	gatherTimeout      = time.Hour
	gatherStallTimeout = 30 * time.Second
	// attemptTTL is how long cairn shard why shows the reason for which a split or merge was cancelled.
	attemptTTL = 10 * time.Minute // varies in [10 * time.Second, 10 * time.Minute]
	// coresPerHandOver limits a node's concurrent hand-overs to one per this many CPU cores. A
	// hand-over takes some 10 ms of CPU time on the nodes of the shard, so more at once only make all pauses longer.
	coresPerHandOver = 2
	// idleHandOvers is the number of idle shards that count as one busy shard towards that limit. No client waits for
	// the hand-over of an idle shard.
	idleHandOvers int64 = 32 // varies in [8, 32]
	// While a node is drained or stops, up to maxDrainHandOvers busy shards count as one. Concurrent hand-overs share
	// syncs and messages, so the drain takes a third of the time, and each pause twice as long. Only one shard
	// for each copiesPerDrainHandOver of the node's copies pauses at once, so that few requests meet a pause.
	maxDrainHandOvers      = 4
	copiesPerDrainHandOver = 32 // varies in [1, 32]
	// ownerHandOvers is the number of dataless shards that count as one busy shard while their process stops, which
	// has a deadline. An owner's function that needs longer than ownerSlotTimeout to return does not delay the others,
	// so a stopping node can cancel 160 slow functions per second.
	ownerHandOvers   = 4
	ownerSlotTimeout = 25 * time.Millisecond
	// ownerStopTimeout is how long a stopped node waits for the functions of the shards that it still owns. It leaves
	// time to close the store.
	ownerStopTimeout = 3 * time.Second
	// maxServiceLoad limits the load of a shard in one request of a service, so that the planner's sums cannot
	// overflow. maxServiceFailure limits the characters of a failure, which events and obstacles repeat.
	maxServiceLoad    = 1_000_000
	maxServiceFailure = 200
	// processDrainTimeout is how long the hand-overs of a stopping agent, or of another process with owners, may make
	// no progress. That process may then stop, and its remaining shards fail over.
	processDrainTimeout = 10 * time.Second
	// asyncDrainTimeout is how long the last hand-overs of asynchronous shards may make no progress, when their node or
	// agent stops. With the ordinary hand-overs that follow, they delay the stop by a minute.
	asyncDrainTimeout = 50 * time.Second
	// handOverPoll is the interval at which a stopping node looks for shards that it still leads.
	handOverPoll = 50 * time.Millisecond // varies in [10 * time.Millisecond, 200 * time.Millisecond]
	// handOverSlotTimeout is the longest time for which a hand-over delays others. A hand-over that takes longer is
	// waiting for its storage, not for the CPU.
	handOverSlotTimeout = 250 * time.Millisecond // varies in [50 * time.Millisecond, 250 * time.Millisecond]
	// operationsTimeout limits a read of the operations by the leader of a stopped shard. It allows for a distant
	// leader of `sys`, and is short because the copy takes no other step meanwhile.
	operationsTimeout = 2 * time.Second
	// concurrentBackups limits the backups of one storage. One backup can use up the bandwidth of a disk.
	concurrentBackups = 1
	// concurrentListings limits the calls of ListBackups to one storage, each of which may start a process.
	// listBackupsTimeout is how long one call may make no progress, and allows for a tool's own retries.
	concurrentListings int64 = 4 // varies in [1, 4]
	listBackupsTimeout       = 2 * time.Minute
	// backupEpochGrace is how long a leader waits for the end of its epoch before it counts a backup as failed. When a
	// server crashes, its backup may fail before the storage reports the crash.
	backupEpochGrace = 3 * time.Second
	// statusTimeout limits a question to the storage about its copies, which it should answer from memory.
	statusTimeout = 2 * time.Second
	// vitalsInterval is the interval at which a node reads the vitals of a storage. It equals that of heartbeats, which
	// carry them. A storage counts as down after vitalsFailures failed calls in a row. A short pause causes fewer.
	vitalsInterval = time.Second
	vitalsFailures = 3
	// progressTimeout is how long work on a copy counts as progressing after it has last advanced. Databases report
	// their progress in steps, such as one segment of a log.
	progressTimeout = 10 * time.Second
)

// rebuildLongPoll is how long a node holds the request for a rebuild. It is below the time-out of a call between nodes.
const rebuildLongPoll = time.Second
