package scheduler

import (
	"time"

	"github.com/cairndb/cairn/meta/load"
)

// Limits, sizes and intervals, each with its reason.
const (
	// distanceNoise is the round trip, or the change of one, that is not worth moving a leader for.
	distanceNoise = time.Millisecond
	// defaultScatterWidth lets twelve nodes share the repair of one, and keeps the probability that two failures among
	// a hundred nodes take a quorum at about 12 %.
	defaultScatterWidth = 12
	// loadRises is the time after which a new leader's measurement has nearly reached the real rate, to within 1/16.
	loadRises = 4 * load.LoadHalfLife
	// The load of shards is steady if it changes by at most shardLoadSteady during shardLoadWindow, which spans two
	// reports of each node. After shardLoadOverdue it counts anyway.
	shardLoadSteady  = 0.1
	shardLoadWindow  = 5 * time.Second
	shardLoadOverdue = time.Minute
	// DecideInterval is the interval of planning. A pass after a change takes less than 50 ms with a million ranges.
	// decideSoon is the minimum interval after a decision has ended or a node has joined. DecideGrace is how long a new
	// scheduler only collects reports: two rounds, so that it knows the leaders before it moves a range.
	DecideInterval = time.Second
	decideSoon     = 250 * time.Millisecond
	DecideGrace    = 5 * time.Second
	// keptPassPause, times the number of ranges, is the minimum interval between two copies of the planner's input. So
	// every pass is kept up to 1,000 ranges, and the cost per second does not grow beyond that. Above keptPassRanges,
	// one copy would exceed the flight recorder's limit for a record.
	keptPassPause  = 250 * time.Microsecond
	keptPassRanges = 150_000
	// ReportInterval is the interval at which the scheduler requests reports about the ranges that a node leads.
	// Reports contain only changes. reportSoon is the first interval for a node that is about to take over a
	// leadership. It grows until the transfer, which takes a few round trips, is complete.
	ReportInterval = 2 * time.Second
	reportSoon     = 100 * time.Millisecond
	// ReserveTimeout is how long a reservation remains valid without renewal. It occupies a slot of its node until it
	// ends. reserveRenew leaves time for three attempts.
	ReserveTimeout = 10 * time.Second
	reserveRenew   = 3 * time.Second
	// DecideRetry is the pause before the scheduler repeats a request after a rejected reservation, or after no
	// response from a range's leader.
	DecideRetry = time.Second
	// reservePatience is how long a decision waits for its reservations before it is abandoned. The planner is not told
	// which node refused, and may choose it again.
	reservePatience = 15 * time.Second
	// DecidePatience is how long a decision may continue without progress. A snapshot of SplitBytes takes a second at
	// SnapshotBytesPerSecond, and may wait for its turn for about this long.
	DecidePatience = 2 * time.Minute
	// decidePause is how long a range is left alone after a failed decision, because the reason may persist for a
	// while.
	decidePause = 10 * time.Second
	// refusalLasts is how long a node gets no copy of a shard that its storage has refused: time for an operator to
	// read the reason.
	refusalLasts = 2 * time.Minute
	// A node is overloaded (allocator.Node.Overloaded) while its writes take more than overloadedPutPermille of the
	// normal time, which is the most that moves may cost. Writes faster than overloadedPutLeast never count as slow.
	// overloadedSync is the duration of a sync that blocks all later writes noticeably.
	overloadedPutPermille = 2000
	overloadedPutLeast    = 20 * time.Millisecond
	overloadedSync        = 250 * time.Millisecond
	// ThrottleInterval is the interval at which a node adapts the rate of its snapshots to the latency of its writes.
	// Fewer than throttleWrites have no 99th percentile. The normal latency is the median of throttleReadings, so that
	// it follows the load within seconds. The rate rises to its limit in throttleSteps, and never falls below
	// throttleLeast bytes per second, at which a range still moves well within DecidePatience.
	ThrottleInterval = time.Second
	throttleWrites   = 100
	throttleReadings = 5
	throttleSteps    = 8
	throttleLeast    = 8 << 20
	// overloadPatience is how long a decommission waits for overloaded nodes: longer than the effect of earlier moves
	// on their latency.
	overloadPatience = time.Minute
	// ReserveSmallShare replicas below ReserveSmallBytes use one slot together, because each is sent within
	// milliseconds.
	ReserveSmallBytes = 1 << 20
	ReserveSmallShare = 4
	// heldAfter is how long a necessary change may be delayed before the scheduler logs the reason: longer than most
	// wait for their turn.
	heldAfter = 30 * time.Second
	// maxRefusedUrgent limits the refused urgent requests that a node remembers: many times the number of reservations
	// that it grants.
	maxRefusedUrgent = 1024
)
