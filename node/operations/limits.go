package operations

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// forecastTime limits the planning for one what-if question, which any viewer may ask. forecastRanges keeps the
	// response below gRPC's 4 MiB.
	forecastTime   = 2 * time.Second
	forecastRanges = 10_000
	// transferPoll is the interval at which a leadership transfer requested by an operator is checked. A transfer takes
	// two messages and a sync.
	transferPoll = 20 * time.Millisecond
	// leaderPatience is how long a request waits for the leader of a range before it asks which of the range's nodes
	// are down: longer than a failover.
	leaderPatience = time.Second
	// StatusTimeout limits the status request to one node, and StatusFanout the number of parallel ones.
	StatusTimeout = 2 * time.Second
	StatusFanout  = 32
	// joinPatience is how long the creation of a shard group waits for missing nodes, which a script may have started
	// just before. It checks every joinPoll.
	joinPatience = 3 * time.Second
	joinPoll     = 100 * time.Millisecond
	// foundersPatience replaces joinPatience while nodes that have created the cluster have not joined it yet. That
	// takes about a second, and several on an overloaded machine.
	foundersPatience = 30 * time.Second
	// refusalTime is the part of a client's deadline that is kept for a refusal to reach it: a few slow round trips.
	refusalTime = time.Second
	// catchUpPatience is how long the check of a request waits for voters that are behind: longer than a hand-over on a
	// busy machine. It asks every catchUpPoll.
	catchUpPatience = time.Second
	catchUpPoll     = 100 * time.Millisecond
	// operationPoll is the interval at which the driver checks the progress of operations without an event; users watch
	// it. The next check of an operation that scans the whole index follows after at least operationScanShare times the
	// duration of the last scan, so that scans of a million descriptors use at most that fraction of a leader's time.
	// At most operationScanRange per range counts as duration: a scan that waited for a range without a leader used no
	// CPU, and its result is outdated.
	operationPoll      = time.Second
	operationScanShare = 20
	operationScanRange = 5 * time.Microsecond
	// rolloutPoll is the least interval between the steps of a rollout: half that of the heartbeats, which bring its
	// evidence.
	rolloutPoll = 500 * time.Millisecond
	// rolloutStepTimeout limits reading the records and surveying the ranges. A failed survey must not delay a rollback
	// for long.
	rolloutStepTimeout = 20 * time.Second
	// maxCommentBytes limits the author and comment of a document's version, which its history lists.
	maxCommentBytes = 1024
	// operationsKept limits the stored records of completed operations: some months of history.
	operationsKept = 200
	// holdMost limits how long nodes may be marked as about to stop. Meanwhile, their replicas are not replaced if they
	// are down.
	holdMost = 24 * time.Hour
	// operationTries limits the attempts to change operations despite conflicting transactions.
	operationTries = 16
)
