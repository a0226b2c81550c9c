package operations

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// forecastTime limits the planning time for one what-if request, because any user with read access may send one.
	forecastTime = 2 * time.Second
	// forecastRanges limits the ranges in a what-if response, to keep it below gRPC's limit of 4 MiB.
	forecastRanges = 10_000
	// transferPoll is the interval at which a leadership transfer requested by an operator is checked. A transfer takes
	// two messages and a sync.
	transferPoll = 20 * time.Millisecond
	// leaderPatience is how long a request waits for the leader of a range before it asks which of the range's nodes
	// are down: longer than a failover.
	leaderPatience = time.Second
	// StatusTimeout is the timeout of a status request to one node. StatusFanout limits the number of such requests in
	// parallel.
	StatusTimeout = 2 * time.Second
	StatusFanout  = 32
	// joinPatience is how long the creation of a shard group waits for missing nodes, which a script may have started
	// just before. It checks every joinPoll.
	joinPatience = 3 * time.Second
	joinPoll     = 100 * time.Millisecond
	// foundersPatience replaces joinPatience while some of the nodes that created the cluster together have not joined
	// yet. Joining takes about a second, and several seconds on an overloaded machine.
	foundersPatience = 30 * time.Second
	// refusalTime is the part of a client's deadline that is kept for a refusal to reach it: a few slow round trips.
	refusalTime = time.Second
	// catchUpPatience is how long the check of a request waits for voters that are behind: longer than a hand-over on a
	// busy machine. It asks every catchUpPoll.
	catchUpPatience = time.Second
	catchUpPoll     = 100 * time.Millisecond
	// operationPoll is the interval at which the progress of operations is checked. It is short, because operators
	// watch the progress.
	operationPoll = time.Second
	// The pause after a scan of the whole index is
	//
	//	operationScanShare × min(duration of the scan, operationScanRange × number of ranges)
	//
	// So scans take about 1/operationScanShare of the leader's time, even with a million ranges. The second term keeps
	// the pause short after a scan that was slow only because it waited for a range without a leader.
	operationScanShare = 20
	operationScanRange = 5 * time.Microsecond
	// rolloutPoll is the minimum interval between the steps of a rollout. It is half the interval of the heartbeats,
	// which carry the nodes' reports.
	rolloutPoll = 500 * time.Millisecond
	// rolloutStepTimeout limits reading the records and surveying the ranges. A failed survey must not delay a rollback
	// for long.
	rolloutStepTimeout = 20 * time.Second
	// maxCommentBytes limits the author and comment of a document's version, which its history lists.
	maxCommentBytes = 1024
	// operationsKept limits the stored records of completed operations: some months of history.
	operationsKept = 200
	// maxHold limits how long nodes may be marked as about to stop. Meanwhile, their replicas are not replaced if they
	// are down.
	maxHold = 24 * time.Hour
	// operationTries limits the attempts to change operations despite conflicting transactions.
	operationTries = 16
)
