package scheduler

import (
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/meta/load"
)

// Limits, sizes and intervals, each with its reason.
const (
	// distanceNoise is the largest round-trip time, or change in round-trip time, that is not worth moving a leader
	// for.
	distanceNoise = time.Millisecond
	// distanceSettleTime is how long round-trip times must be stable before a leader moves for them. Nodes notice a
	// slower network up to 20 s apart (raftgroup/support), and until then the first of them seems to be far away.
	distanceSettleTime = 25 * time.Second
	// defaultScatterWidth is the number of other nodes with which a node shares ranges. Twelve nodes can then share the
	// repair of a failed node, and two failures among a hundred nodes cost some range its quorum with a probability of
	// about 12 %.
	defaultScatterWidth = 12
	// loadWarmup is the time that a new leader's measured request rate needs to get within 1/16 of the real rate.
	loadWarmup = 4 * load.LoadHalfLife
	// The load of shards is steady if it changes by at most the fraction shardLoadSteady during shardLoadWindow, which
	// spans two reports of each node. After shardLoadOverdue, the planner gets the load even if it is not steady.
	shardLoadSteady  = 0.1
	shardLoadWindow  = 5 * time.Second
	shardLoadOverdue = time.Minute
	// The new leader of a partitioned shard knows its rate after two seconds, so partitionedWarmup adds only the time
	// for a report. cutWarmup lets a shard split before a move could delay that. It applies to a new shard, and to one
	// whose load has doubled to more than minLoadJump requests per second.
	minLoadJump       = 10
	partitionedWarmup = 2*time.Second + ReportInterval
	cutWarmup         = load.LoadWindow + 3*time.Second
	// partitionedOverdue replaces shardLoadOverdue, because the load of a growing group is never steady. By then the
	// measurement has followed a sudden change.
	partitionedOverdue = loadWarmup
	// partitionedResolution lets a group with a low split_size be balanced by bytes.
	partitionedResolution = 32 << 10
	// DecideInterval is the interval between passes of the planner. A pass after a change takes less than 50 ms with a
	// million ranges.
	DecideInterval = time.Second
	// A shorter interval applies after a decision has ended or a drain has started, so that the next move follows
	// without a gap. It is decideSoonPerRange × number of ranges, within [minDecideSoon, maxDecideSoon].
	decideSoonPerRange = 10 * time.Microsecond
	minDecideSoon      = 50 * time.Millisecond
	maxDecideSoon      = 250 * time.Millisecond
	// DecideGrace is how long a new scheduler only collects reports. It covers two rounds of reports, so that the
	// scheduler knows the leaders before it moves a range.
	DecideGrace = 5 * time.Second
	// The planner's input is copied for the flight recorder at most once per recordPausePerRange × number of ranges. So
	// every pass is recorded with up to 1,000 ranges, and the cost per second does not grow with more. With more than
	// maxRecordedRanges ranges nothing is recorded, because a copy would exceed the recorder's limit for one record.
	recordPausePerRange = 250 * time.Microsecond
	maxRecordedRanges   = 150_000
	// ReportInterval is the interval at which the scheduler requests reports about the ranges that a node leads.
	// Reports contain only changes.
	ReportInterval = 2 * time.Second
	// reportSoon replaces ReportInterval for a node that is about to become a range's leader, because a leadership
	// transfer takes only a few round trips. The interval grows until the transfer is complete.
	reportSoon = 100 * time.Millisecond
	// ReserveTimeout is how long a reservation remains valid without renewal. Until it ends, the reservation counts
	// against the node's limit of moves.
	ReserveTimeout = 10 * time.Second
	// reserveRenew is the interval between renewals. It allows three attempts within ReserveTimeout.
	reserveRenew = 3 * time.Second
	// DecideRetry is the pause before the scheduler repeats a request after a rejected reservation, or after no
	// response from a range's leader.
	DecideRetry = time.Second
	// maxReserveWait is how long a decision waits for its reservations before it is abandoned. The planner is not told
	// which node refused, and may choose it again.
	maxReserveWait = 15 * time.Second
	// NoProgressTimeout is how long a decision may continue without progress. A snapshot of SplitBytes takes a second
	// at SnapshotBytesPerSecond, and may wait for its turn for about this long.
	NoProgressTimeout = 2 * time.Minute
	// failureBackoff is how long a range is left alone after a failed decision, because the reason may persist for a
	// while.
	failureBackoff = 10 * time.Second
	// refusalTTL is how long a node is not chosen again for a shard after its storage has refused a copy. It gives an
	// operator time to read the reason.
	refusalTTL = 2 * time.Minute
	// A node is overloaded (allocator.Node.Overloaded) while its write latency exceeds both overloadedPutFloor and
	// overloadedPutPermille/1000 times its normal latency. It is also overloaded while a disk sync takes longer than
	// overloadedSync, which delays all later writes noticeably.
	overloadedPutPermille = 2000
	overloadedPutFloor    = 20 * time.Millisecond
	overloadedSync        = 250 * time.Millisecond
	// ThrottleInterval is the interval at which a node adapts the rate of its snapshots to the latency of its writes.
	ThrottleInterval = time.Second
	// throttleWrites is the number of writes per interval that a meaningful 99th percentile needs.
	throttleWrites = 100
	// throttleReadings is the number of readings whose median is the normal latency. It is small, so that the normal
	// latency follows the load within seconds.
	throttleReadings = 5
	// throttleSteps is the number of steps in which the rate rises to its limit.
	throttleSteps = 8
	// throttleMinRate is the lowest rate in bytes per second. At this rate, a range still moves well within
	// NoProgressTimeout.
	throttleMinRate = 8 << 20
	// throttleMinStorageRate is the lowest value of the policy snapshot_rate. The rate of a storage falls to an eighth
	// of that policy, within [throttleMinStorageRate, throttleMinRate].
	throttleMinStorageRate = 1 << 20
	// A storage is nearly idle below throttleRequests per interval, if they also take less than throttleBusy of the
	// time. The mean latency of so few requests is mostly noise.
	throttleRequests = 10
	throttleBusy     = 0.1
	// throttleWindow is the number of readings whose median is a storage's latency, so that one slow query has no
	// effect.
	throttleWindow = 3
	// throttlePatience is the number of slow readings at the lowest rate after which their latency counts as normal. It
	// gives the disk time to absorb what was copied, and limits the delay of a copy for which the clients are waiting.
	throttlePatience = 10
	// throttleOutdated is the factor by which the latency during a copy must be below the normal one to replace it.
	// Copying makes no request faster, so the load has changed.
	throttleOutdated = 4
	// maxOverloadWait is how long a decommission waits for overloaded nodes: longer than the effect of earlier moves on
	// their latency.
	maxOverloadWait = time.Minute
	// A replica smaller than ReserveSmallBytes counts as only 1/ReserveSmallShare of a move against a node's limit,
	// because it is sent within milliseconds.
	ReserveSmallBytes = 1 << 20
	ReserveSmallShare = allocator.SmallMoves
	// settleTime is how long a range that has worked may look troubled before its verdict shows that. A hand-over takes
	// a second or two. Its new leader then polls its followers every two seconds, and reports as often.
	settleTime = 8 * time.Second
	// repairPause is the time without a new copy after which the next one belongs to another repair.
	repairPause = time.Minute
	// maxExplainedPerTotal limits the ranges with one verdict that are explained until one turns out to be stuck.
	maxExplainedPerTotal = 4
	// reportBlockedAfter is how long a necessary change may be delayed before the scheduler logs the reason. Most
	// changes that only wait for their turn start sooner.
	reportBlockedAfter = 30 * time.Second
	// maxRefusedUrgent limits the refused urgent requests that a node remembers: many times the number of reservations
	// that it grants.
	maxRefusedUrgent = 1024
)

// negligibleBytes is the size below which a range counts as empty. Among empty ranges, a few records would otherwise
// make a node look overloaded, and keep the numbers of replicas uneven.
const negligibleBytes = 4 << 10

// Limits of the accounting for pools.
const (
	// A leader reports a need that has changed by needResolution bytes, and by 1/needDivisor. So the error is well
	// below the margin of a pool, and a shard that is idle or almost empty causes no report.
	needResolution = 64 << 10
	needDivisor    = 50
	// arrivalDelay is how long a node keeps counting a copy whose reservation has ended. It covers one reading of the
	// storage's vitals and one of the node's gauges, each of which happens once a second.
	arrivalDelay = 3 * time.Second
	// poolReportDelay is the time after which a scheduler expects a move to show in the heartbeats of its nodes. A node
	// measures its store every 10 s, and deletes a removed replica within seconds.
	poolReportDelay = 30 * time.Second
)
