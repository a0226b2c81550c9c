package ranges

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// keyspaceNameTTL is how long a node caches the ID of a keyspace name. So all nodes that reach `sys` notice within
	// that time that a keyspace was dropped or created again.
	keyspaceNameTTL = 2 * time.Second
	// keyspaceNameWait is how long a request waits for `sys` to confirm a name that the node knows. It allows for a
	// round trip between continents, and leaves most of a client's deadline to the request itself.
	keyspaceNameWait = 500 * time.Millisecond
	// keyspaceNamesInterval is how often a node reads all names. A keyspace that is younger when `sys` fails may be
	// unknown to the nodes that have not served it.
	keyspaceNamesInterval = 10 * time.Second
	// MergeConfirmTime limits how long all nodes may take to confirm that they have all data of a merge's right-hand
	// range. That range takes no writes meanwhile. The time allows for a few syncs and an election, and after it the
	// merge is aborted.
	MergeConfirmTime = 2 * time.Second
	// alignTime is how long a request to align a range's replicas with those of another range remains valid. The
	// requester checks the result and renews the request every alignPoll, so that the request survives an election of
	// the range and lasts until the merge. Nothing else moves the replicas meanwhile, so a request whose client is gone
	// must expire, or it would delay repairs.
	alignTime = 5 * time.Second
	alignPoll = 250 * time.Millisecond
	// failoverReportTime is how long heartbeats may take to tell the schedulers of a failover. Until then, the new
	// leaders report the former leader's node as unfit to lead, so that it does not get the leadership back at once.
	failoverReportTime = 4 * time.Second
	// quarantineProbeTime limits how long a transfer waits to learn whether its target is in quarantine. The answer
	// takes two round trips.
	quarantineProbeTime = time.Second
	// alignTries limits how often a merge tries to bring two ranges onto the same nodes, and how often it starts.
	// An attempt fails if the planner moves a range meanwhile. The planner rarely moves a range twice in a row.
	alignTries = 3
	// MergeFreezeTimeout is how long a range may be frozen before its own leader determines the outcome of the merge
	// and ends the freeze. It is longer than a merge may take.
	MergeFreezeTimeout = 5 * time.Second
	// Two neighbours merge if their total size is below 1/mergeFraction of their split size, so that the merged range
	// does not split again soon. Neither may have had writes during mergeIdleChecks consecutive size checks, and the
	// one led by this node must serve fewer than mergeMaxRate requests per second, because a merge briefly blocks both.
	mergeFraction   = 3
	mergeIdleChecks = 2 // varies in [1, 2]
	mergeMaxRate    = 10
	// sizeInterval is the interval at which a node measures the ranges that had writes.
	sizeInterval = 5 * time.Second // varies in [time.Second, 5 * time.Second]
	// reportShare is the relative change of a range's size or rate above which the leader's node reports it to the
	// scheduler. reportRate is the minimum absolute change of a rate, because smaller ones are irrelevant for balance.
	reportShare = 0.1
	reportRate  = 1.0
	// reportShardRate replaces reportRate for shards: a database spreads its load over so many shards that small errors
	// add up.
	reportShardRate = 0.2
	// reportPage limits the ranges of one report. Each range takes some 40 bytes and one size lookup, so a full page
	// takes tens of milliseconds. maxEndedRanges limits how many ranges a node remembers after it has stopped leading
	// them. When the node forgets them, it must send a full report.
	reportPage     = 2000   // varies in [2, 2000]
	maxEndedRanges = 10_000 // varies in [1, 10_000]
	// stepInterval is the time between visits of a range whose replicas have changed within the last recentStepWindow.
	// A small replica catches up within milliseconds, so a new cluster is fully replicated within a second.
	stepInterval     = 25 * time.Millisecond
	recentStepWindow = time.Second
	// A new leader sees all followers as behind until they have answered, which takes one round trip. So a range with a
	// reachable follower that is behind gets maxRechecks early visits. The pause starts at firstRecheck and doubles.
	firstRecheck = 50 * time.Millisecond
	maxRechecks  = 3
	// laggingInterval is the interval for polling ranges with a lagging replica, and laggingBatch the number of them
	// checked at once. The scheduler learns within seconds that a replica has caught up, and 10,000 ranges with an
	// unavailable replica cost 100 checks per second.
	laggingInterval = 2 * time.Second
	laggingBatch    = 200 // varies in [8, 200]
	// maxShards limits the shards of a group. Some commands read all descriptors of a group at once, which is 20 MB at
	// this limit.
	maxShards = 100_000
	// concurrentListings limits the nodes that a rediscovery asks for their copies at once.
	concurrentListings = 32
	// listedObstacles limits the reasons in the refusal of a rediscovery. A dry run returns all.
	listedObstacles = 5
	// publishBatch limits the descriptors in one write to the index: about 100 KB.
	publishBatch = 1000 // varies in [2, 1000]
	// After a write to the index, a node collects changes for publishPause per written shard, up to maxPublishPause. So
	// single changes are published at once, and the many changes of a failover in large batches. The pause does not
	// delay clients, because a shard's copies redirect them to the new leader.
	publishPause    = 10 * time.Millisecond
	maxPublishPause = 100 * time.Millisecond
	// closedPublishDelay is how long a descriptor with a closed epoch may wait for another write to the index. The
	// successor has usually published the next epoch by then.
	closedPublishDelay = time.Second
	// createBatch is the number of shards that are created together (see nodepb.CreateReplicasRequest). It keeps each
	// call far below base.RequestTimeout, and limits the concurrent elections.
	createBatch = 1000 // varies in [8, 1000]
	// majorityGrace is how long the creation or drop of ranges waits for the remaining nodes after a majority has
	// answered. A healthy node answers after one sync, and a node with a stalled disk must not use up the client's
	// time.
	majorityGrace = time.Second
	// majorityWait is how long the creation of a keyspace waits for a majority of its nodes: long enough to connect to
	// nodes that have just started.
	majorityWait = 5 * time.Second
	// faultWait is how long the creation of a group waits for the fault of a storage to end. The report of an agent
	// that has just attached takes a heartbeat to reach the leader of `sys`, and another one to reach this node.
	faultWait = 3 * time.Second
	// dropsAtOnce limits the replicas of a keyspace that a node drops at once. Concurrent drops share disk syncs.
	dropsAtOnce = 64 // varies in [4, 64]
	// OrphanAfter is how long a replica hears from no leader before its node reads the index to find out whether it was
	// removed. It is ten election timeouts, so that an ordinary election causes no reads. It is also the interval at
	// which the leader of `sys` retries the purge of dropped keyspaces.
	OrphanAfter = 10 * time.Second // varies in [2 * time.Second, 10 * time.Second]
)
