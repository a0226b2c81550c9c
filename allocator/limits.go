package allocator

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// These limits end a pass within 50 ms even with a million ranges, so that the scheduler stays responsive.
const (
	// planVisits limits the node comparisons that a pass spends on ranges for which it finds no decision. A comparison
	// takes about 20 ns.
	planVisits = 1_000_000
	// MaxClassifiedPerPass limits how many changed ranges a pass sorts into the work queues of the goals (dirty.go).
	// Each range takes about 300 ns, which also counts against planVisits. After the failure of a zone with 300,000
	// replicas, the planner needs six passes to see them all.
	MaxClassifiedPerPass = 50_000
)

// SmallMoves is the number of small replicas that count as one move of a node. Their moves mostly wait for round trips
// and syncs, which concurrent moves share.
const SmallMoves = 4

// MaxObservers limits the observers of a range. It leaves room for all voters, and for a replica that replaces another.
const MaxObservers = base.MaxReplicas - base.MaxVoters - 1

// These limits apply to FirstSets.
const (
	// MaxFirstSets limits the sets of nodes in the record of a new shard group, which then takes about 10 KiB at most.
	MaxFirstSets = 1024
	// firstSetRounds is how often each set is chosen again, in view of all others. The first sets were chosen without
	// knowing the later ones, which can leave a node a few replicas from its share.
	firstSetRounds = 2
	// otherPeers is the part of Policy.ScatterWidth that a new group leaves to the ranges outside the group.
	otherPeers = 2
)

// A pool that gains 1/roomGainDivisor of its capacity makes balancing look at its node again. Smaller changes are
// constant, and each retry visits the ranges of many nodes.
const roomGainDivisor = 20

// MaxExamples limits the ranges that a Total names, because one fault may affect all of them. MaxStuckExamples replaces
// it for ranges that cannot move, which the console marks one by one.
const (
	MaxExamples      = 16
	MaxStuckExamples = 1024
)

// These times govern trial replacements (trials.go).
const (
	// TrialPeriod is how long a new copy must work before it counts as a success. A database that cannot run on a node
	// usually fails within seconds.
	TrialPeriod = time.Minute
	// trialGrace is how long a fault of a new copy may be an outdated report. Nodes report every two seconds.
	trialGrace = 5 * time.Second
	// firstTrialDelay is the delay after the first failure. It is short, because often only that one target is broken.
	firstTrialDelay = 15 * time.Second
	// maxTrialDelay limits the doubling, so that repairs resume within an hour after their obstacle has gone.
	maxTrialDelay = time.Hour
	// forgetTrialsAfter is how long the failures of a range count after its delay has ended. It leaves time to copy a
	// large shard again.
	forgetTrialsAfter = 24 * time.Hour
)
