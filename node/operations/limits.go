package operations

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// forecastTime limits the planning time for one what-if request, because any user with read access may send one.
	forecastTime = 2 * time.Second
	// promiseInterval is the least time between two derivations of the default promises, which take some milliseconds
	// for each policy in a large cluster.
	promiseInterval = time.Second
	// forecastRanges limits the ranges in a what-if response, to keep it below gRPC's limit of 4 MiB.
	forecastRanges = 10_000
	// transferPoll is the interval at which a leadership transfer requested by an operator is checked. A transfer takes
	// two messages and a sync.
	transferPoll = 20 * time.Millisecond // varies in [5 * time.Millisecond, 200 * time.Millisecond]
	// obstacleGrace is how long an obstacle must last to end a transfer that has started. A leader that has stopped for
	// its successor has no followers, which looks like an obstacle until the successor leads.
	obstacleGrace = 3 * time.Second
	// leaderWait is how long a request waits for the leader of a range before it asks which of the range's nodes
	// are down. It is longer than a failover takes.
	leaderWait = time.Second
	// StatusTimeout is the timeout of a status request to one node. StatusFanout limits the number of such requests in
	// parallel.
	StatusTimeout = 2 * time.Second
	StatusFanout  = 32
	// joinWait is how long the creation of a shard group waits for missing nodes, which a script may have started
	// just before. It checks every joinPoll.
	joinWait = 3 * time.Second
	joinPoll = 100 * time.Millisecond // varies in [20 * time.Millisecond, 500 * time.Millisecond]
	// foundersWait replaces joinWait while some of the nodes that created the cluster together have not joined
	// yet. Joining takes about a second, and several seconds on an overloaded machine.
	foundersWait = 30 * time.Second
	// deadlineMargin is how long before a client's deadline a request stops waiting, so that the client gets the reason
	// and not a timeout. It allows for a few slow round trips.
	deadlineMargin = time.Second
	// catchUpWait is how long the check of a request waits for voters that are behind. It is longer than a hand-over
	// takes on a busy machine. The check polls every catchUpPoll.
	catchUpWait = time.Second
	catchUpPoll = 100 * time.Millisecond // varies in [50 * time.Millisecond, 500 * time.Millisecond]
	// operationPoll is the interval at which the progress of operations is checked. It is short, because operators
	// watch the progress.
	operationPoll = time.Second // varies in [250 * time.Millisecond, 3 * time.Second]
	// drainPoll replaces operationPoll while a drain makes progress, because most drains take only about a second.
	drainPoll = 50 * time.Millisecond // varies in [20 * time.Millisecond, time.Second]
	// The pause after a scan of the whole index is
	//
	//	scanPauseFactor × min(duration of the scan, scanTimePerRange × number of ranges)
	//
	// So scans take about 1/scanPauseFactor of the leader's time, even with a million ranges. The second term keeps
	// the pause short after a scan that was slow only because it waited for a range without a leader.
	scanPauseFactor  = 20
	scanTimePerRange = 5 * time.Microsecond
	// replacePoll is the interval at which a restore or an upgrade asks the copies. stoppedPoll replaces it while
	// clients wait for the shard.
	replacePoll = 250 * time.Millisecond // varies in [50 * time.Millisecond, time.Second]
	stoppedPoll = 25 * time.Millisecond  // varies in [10 * time.Millisecond, 100 * time.Millisecond]
	// replaceTimeout limits such a question. It may have to wait for a Fence of a damaged copy, which takes 2 s.
	replaceTimeout = 4 * time.Second
	// rolloutPoll is the minimum interval between the steps of a rollout. It is half the interval of the heartbeats,
	// which carry the nodes' reports.
	rolloutPoll = 500 * time.Millisecond
	// rolloutStepTimeout limits reading the records and surveying the ranges. A failed survey must not delay a rollback
	// for long.
	rolloutStepTimeout = 20 * time.Second
	// maxCommentBytes limits the combined size of a document version's author and comment, because one response lists
	// them for all versions.
	maxCommentBytes = 1024
	// operationsKept limits the stored records of completed operations: some months of history.
	operationsKept = 200 // varies in [16, 200]
	// maxHold limits how long nodes may be marked as about to stop. Meanwhile, their replicas are not replaced if they
	// are down.
	maxHold = 24 * time.Hour
	// operationTries limits how often a transaction on `sys` is attempted if it keeps conflicting with others.
	operationTries = 16
	// scheduledPoll is how often the wall clock is read while an operation waits for its time.
	scheduledPoll = time.Minute
)
