package demo

import "time"

const (
	// maxNodes limits the running nodes: they share one machine, and each has a store and one Raft loop per core.
	maxNodes = 9
	// databaseNodes is the default for a database. With two nodes in each zone, Cairn has to choose where copies go.
	databaseNodes = 6
	// shardCount divides evenly among the one, two or three nodes of a zone.
	shardCount = 24
	// restartDelay is the pause before a killed process restarts.
	restartDelay = 10 * time.Second
	// startTimeout limits the creation of the cluster and its shards, which takes seconds on an idle machine.
	startTimeout = 2 * time.Minute
	// agentStartTimeout is how long the end of a demo waits for an agent that is still starting, on a busy machine.
	agentStartTimeout = 20 * time.Second
	// failoverTimeout is how long a command waits for new leaders. It is longer than restartDelay, after which a
	// majority may have returned, and shorter than the limit of the whole command.
	failoverTimeout = 25 * time.Second
	// pollInterval is the resolution of the reported failover time.
	pollInterval = 20 * time.Millisecond
	// observeInterval is the pause between two looks at the placement. Each of them queries all nodes.
	observeInterval = 250 * time.Millisecond
	// rowInterval is the least time between two rows that show progress, so that the tour fits a screen or two.
	rowInterval = 2 * time.Second
	// reportInterval is how often the load reads all its keys while the user plays.
	reportInterval = 5 * time.Second
	// noticeablePause is the wait of a client that the demo mentions even if no request has failed.
	noticeablePause = 250 * time.Millisecond
	// lastReportTimeout limits the last check of the writes, for which the user waits after Ctrl-C.
	lastReportTimeout = 5 * time.Second
	// shownLosses limits the lost writes that an error lists.
	shownLosses = 3
	// logTail is the number of bytes of a failed process's log that are shown.
	logTail = 2000
	// maxHold is how long a cut holds the data of a connection before it drops the connection, as TCP would. By then,
	// the pings of Cairn and of shardkv have failed. The limit also bounds the attempts to connect that pile up.
	maxHold = 15 * time.Second
	// lookupInterval is the least time between two searches for the owners of connections, which take milliseconds.
	lookupInterval = 100 * time.Millisecond
	// relayBytes is the size of the buffer for each direction of a connection.
	relayBytes = 32 << 10
)
