package valkey

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// minMajorVersion is the oldest Valkey with which the module was tested.
	minMajorVersion = 9
	// minClusterMinorVersion makes that 9.1 for a cluster. Only then can a module tell which client is the primary.
	minClusterMinorVersion = 1
	// minModuleVersion is MODULE_VERSION in module/cairn.c. An older module lacks commands such as CAIRN.SLOTS.
	minModuleVersion = 3
	// maxDirectoryPath leaves room for the socket of a trial server within the 107 bytes that Linux allows.
	maxDirectoryPath = 107 - len("/.t4294967295/"+socketFile)
	// trialTimeout limits a trial server, which has no data. It is below the 30 s that Cairn allows for Configure.
	trialTimeout = 20 * time.Second
	// updateTimeout limits a change of a server's settings. It outlasts a hold of the usual length.
	updateTimeout = 8 * time.Second
	// promoteTimeout limits the promotion itself, which does not wait for the disk or the network.
	promoteTimeout = 5 * time.Second
	// handshakeTimeout limits the agent's handshake with its own server. A server that misses its first chance to
	// connect tries again after a second.
	handshakeTimeout = 2 * time.Second
	// peerTimeout limits a request to the leader. Each attempt to follow a leader that is cut off takes this long.
	peerTimeout = 2 * time.Second
	// leaderDetailsInterval is how often the agent of a replica that streams reads the memory and the modules of the
	// primary. Only Inspect uses them, which runs as often.
	leaderDetailsInterval = 5 * time.Second
	// firstLeaseWait tells a call of Confirm that has overtaken the first lease from one for which that lease waits.
	firstLeaseWait = 100 * time.Millisecond
	// A primary that guards the only current copy delays writes for guardWithoutReplica, or for guardDuringSync while
	// a replica receives all data. After that, the certain outage weighs more than the risk.
	guardWithoutReplica = 2 * time.Second
	guardDuringSync     = 30 * time.Second
	// drainTime lets a worker finish a short job before a switchover, and leaves most of the second for which RQ then
	// sleeps. drainTimeout limits the delay of a switchover if the primary does not answer.
	drainTime    = 200 * time.Millisecond
	drainTimeout = time.Second
	// maxAckAge is the number of seconds after which a replica counts as silent. It acknowledges once a second.
	maxAckAge = 2
	// unlimitedBufferBytes stands in for the output buffer of a replica if that has no limit. It is Valkey's default
	// for the hard limit, and keeps a slow copy from filling the primary's memory.
	unlimitedBufferBytes = 256 << 20
	// maxBranches limits the leaders that a copy remembers. A copy that has missed more of them saves a snapshot before
	// it follows, because it cannot tell whether it has diverged.
	maxBranches = 64
	// maxAwaitedChildren limits the children of a primary whose work adds up to the progress of one replica, besides
	// the latest. Otherwise a full sync that fails again and again would seem to advance.
	maxAwaitedChildren = 2
	// A fork gets 1/forkDivisor of the server's memory. It could copy every page, but few workloads change a quarter of
	// them during one snapshot, and a higher share would refuse machines on which the server runs well.
	forkDivisor = 4
	// A full sync has failed if a transfer of minSnapshotBytes has ended without a link. An empty snapshot is larger,
	// and the lines that precede one are smaller.
	minSnapshotBytes = 100
	// maxSyncFailures is the number of failed full syncs before each pause. A single one may be an accident, or an
	// error of the measurement.
	maxSyncFailures = 2
)

// Limits that concern the operator's settings.
const (
	// The default backlog has maxBacklogBytes, which lets a replica restart under load without a full copy. It takes at
	// most 1/backlogDivisor of maxmemory. minBacklogBytes is Valkey's own minimum.
	maxBacklogBytes = 64 << 20
	minBacklogBytes = 16 << 10
	backlogDivisor  = 16
	// reservedClients is the part of maxclients that the module keeps from applications. It has room for four replicas
	// with their agents, and for the local agent. minClients leaves as many connections to applications.
	reservedClients = 16
	minClients      = 2 * reservedClients
	// A write or a client that was refused at a limit is reported for refusalMemory, so that the report does not flap,
	// or until 1/roomDivisor of that limit is free.
	refusalMemory = time.Minute
	roomDivisor   = 10
	// replicasReturnWithin is how long a primary may lack replicas unreported, as it does after each promotion.
	replicasReturnWithin = 3 * time.Second
)

// Limits of a group with the setting cluster.
const (
	// maxShards is MAX_SHARDS in module/map.h. Each copy is a process, and each client connects to every primary.
	maxShards = 256
	// mapLife is how long a map counts as recent without news from the node, which sends some every second.
	mapLife = 4 * time.Second
	// routesTimeout is how long the first leader of a shard waits for the number of shards. The node looks for a new
	// group twice a second.
	routesTimeout = 5 * time.Second
	// savePlaceLife is how long a server that is not observed keeps others from saving. It spans several observations
	// of an idle server. saveRetryPause is the pause after a snapshot that has failed, as in Valkey.
	savePlaceLife  = 10 * time.Second
	saveRetryPause = 5 * time.Second
	// rewriteRetryPause follows a rewrite that has failed. It is longer, because each attempt leaves a further file.
	rewriteRetryPause = time.Minute
	// scanCount is the number of keys for which one SCAN keeps a server busy, about a millisecond.
	scanCount = 1000
	// maxClusterBacklogBytes replaces maxBacklogBytes, because a machine has dozens of servers, each with a part of the
	// writes. It is Valkey's own default.
	maxClusterBacklogBytes = 10 << 20
	// A shared maxmemory is updated when it is off by 1/limitToleranceDivisor of the machine's free memory, and by more
	// than minLimitTolerance, which covers the changing buffers of an idle server.
	limitToleranceDivisor = 8
	minLimitTolerance     = 1 << 20
	// A replica and its primary count as equally large if they differ by less than 1/sizeMarginDivisor. Their buffers
	// and hash tables differ.
	sizeMarginDivisor = 10
)

// Limits of backups, restores and drills.
const (
	// maxSaveAttempts limits how often the server may refuse BGSAVE. It also refuses if it has just started another
	// child, which rarely happens twice in a row.
	maxSaveAttempts = 5
	// restorePatience is how long a step of a restore continues if Cairn does not ask for it. It outlasts the election
	// of another node that drives the restore. drillPatience is the same for a drill, as shard.DrillRestore demands.
	restorePatience = 10 * time.Minute
	drillPatience   = time.Minute
	// A backup may need 1/memoryToleranceDivisor more than maxmemory. A cache that evicts is always at that limit, and
	// exceeds it between two evictions.
	memoryToleranceDivisor = 10
	// drillSample is the number of members by which a drill recognizes the set of an earlier drill.
	drillSample = 100
	// probeRepositoryTimeout limits a check of cairn setup or cairn join, for which an operator waits.
	probeRepositoryTimeout = time.Minute
)

// Limits of the answers to Sentinel's commands.
const (
	defaultSentinelPort = 26379
	// maxSessions is the default of Sentinel's maxclients.
	maxSessions = 10_000
	// maxArguments and maxArgumentBytes limit a command. Clients send only names and passwords.
	maxArguments     = 64
	maxArgumentBytes = 1024
	// maxPendingReplies leaves room for a pipeline, and for the messages about many shards that switch at once.
	maxPendingReplies = 256
	// writeTimeout disconnects a client that does not read.
	writeTimeout = 10 * time.Second
	// primaryWait is longer than a usual switchover. An agent that is cut off delays each question by this much.
	primaryWait = 250 * time.Millisecond
	// primaryCheckTimeout delays each question while the primary is silent. Some clients wait only 100 ms.
	primaryCheckTimeout = 50 * time.Millisecond
	// announceInterval is how often the agent looks for a new primary to announce. Clients that ask need not wait for
	// it.
	announceInterval = 100 * time.Millisecond
	// probeInterval and probeTimeout limit the work and the delay that a question about replicas can cause.
	probeInterval = time.Second
	probeTimeout  = 250 * time.Millisecond
)
