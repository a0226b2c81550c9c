package reshard

import (
	"time"

	"github.com/cairndb/cairn/meta/load"
)

// Limits and intervals, each with its reason.
const (
	// stragglerGrace is how long a stopped leader waits for further copies once enough have reached its position. Only
	// copies that had caught up get this time, and they rarely use it. A copy that misses the position has to receive
	// the whole shard again, which is worse than one slow sync on a busy machine.
	stragglerGrace = 250 * time.Millisecond // varies in [10 * time.Millisecond, 250 * time.Millisecond]
	// stopTimeout limits the pause of a shard whose cut is then cancelled. The copies need a round trip and a sync.
	stopTimeout = 1500 * time.Millisecond
	// ownerStopTimeout is the same limit for a shard without data, whose owner needs time to end its work.
	ownerStopTimeout = 5 * time.Second
	// recallPoll is the interval at which a stopped leader checks whether its agent has returned the lease. An agent
	// that works has done so before it answers Yield.
	recallPoll = 2 * time.Millisecond
)

// Limits, sizes and intervals, each with its reason.
const (
	// A shard is cold below 1/coldFraction of both limits. The result of a merge is then below half of the limits, and
	// the results of an even split are above half of one. So size or load must change by a factor of two before Cairn
	// reverses either.
	coldFraction = 4
	// splitAfter is how long a shard must exceed a limit before it splits, as for ranges. It outlasts short peaks, and
	// gives a storage the time to sample the requests and to estimate the size of a new shard.
	splitAfter = load.LoadWindow
	// A split by load is futile if one result has less than 1/futileFraction of the other's load. Isolating a key takes
	// two such splits, one on each side. After maxFutileSplits in a row, the next split waits for futilePause, which
	// doubles each time.
	futileFraction  = 10
	maxFutileSplits = 3
	futilePause     = 10 * time.Minute
	// judgedWithin is the shortest time that the cold half of a split by load waits before it merges. The hot half
	// compares both loads to decide whether the split was futile. That takes up to one LoadWindow for its average to
	// rise, and then splitAfter. The rest is a margin.
	judgedWithin = 3 * splitAfter
	// calmAfter is how long the load must stay within its limit before a shard no longer counts as hot. So a load that
	// fluctuates around the limit causes one event, and no further futile splits.
	calmAfter = 30 * time.Second
	// blockedRetry is the pause while a copy lags or moves. Such a check needs no message.
	blockedRetry = 2 * time.Second // varies in [500 * time.Millisecond, 2 * time.Second]
	// recheck is the pause before the leader asks again for a split key, or for the number of shards.
	recheck = 10 * time.Second // varies in [2 * time.Second, 10 * time.Second]
	// failureRetry is the pause after a failed attempt, which may have delayed clients. It doubles with each failure.
	failureRetry = 5 * time.Second
	// maxDoublings limits the pauses that double: failureRetry to 10 minutes, and futilePause to 21 hours.
	maxDoublings = 7
	// A cold shard asks its neighbors offersPerPeriod times during merge_after, so that idle shards cost little.
	offersPerPeriod = 10
	// promiseTime is how long a shard that has accepted a merge starts or accepts no other. By then its copies or its
	// leader are moving.
	promiseTime = 10 * time.Second
)
