package admin

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// bundlePartBytes keeps the messages of a debug bundle far below gRPC's limit.
	bundlePartBytes = 256 << 10 // varies in [1 << 10, 256 << 10]
	// maxListedShards and maxListedEvents keep a response at a few MB, even with long error texts.
	maxListedShards = 2000
	maxListedEvents = 5000
	// inUseRate is the number of requests per second from which a shard group counts as in use. The measured rate of a
	// busy group falls below it about a minute after the last request.
	inUseRate = 0.5
	// promotionGrace is how long the copies of a shard get to notice that a foreign primary has just stopped, before
	// the promotion is refused. They are asked every promotionPoll.
	promotionGrace = 3 * time.Second
	promotionPoll  = 100 * time.Millisecond // varies in [20 * time.Millisecond, time.Second]
	// electionGrace is how long a database that elects its own leaders gets for an election, before a recovery takes
	// its place. It allows for two rounds with the usual time-outs. The copies are asked every electionPoll.
	electionGrace = 5 * time.Second
	electionPoll  = 250 * time.Millisecond
)

// declarationWait is how long the creation of a group waits for an agent to declare the storage that the request names.
// It allows for an agent that has started together with its node. declarationPoll is the interval between questions.
const (
	declarationWait = 3 * time.Second
	declarationPoll = 200 * time.Millisecond
)
