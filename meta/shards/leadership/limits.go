package leadership

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Limits and intervals, each with its reason.
const (
	// faultGrace is how long a leader must see a fault, while it holds its lease, before it removes a copy from the
	// in-sync set. After a pause of the leader itself, all other copies look faulty until their next messages arrive.
	// Together with shard.StallTimeout, it leaves a third of a second to resume writes within one second.
	faultGrace = 150 * time.Millisecond
	// rankPatience is how long an election waits for further answers before it chooses a copy that has a fault. It
	// allows for several attempts, because a node may answer only when it has learned of the new term.
	rankPatience = 2 * time.Second
	// delayMargin is the difference below which two copies count as equally quick to lead. Preferring another copy
	// costs a transfer and a second round of fencing, and the estimates are rough.
	delayMargin = 250 * time.Millisecond
	// busyPatience is how long a leader may be blocked by something that usually ends. It equals shard.BusyPatience,
	// and outlasts the snapshot of a volume, and the usual stalls of network storage.
	busyPatience = 30 * time.Second
	// progressPatience is how long Cairn waits after the last progress. Databases report their progress in steps, such
	// as one segment of a log.
	progressPatience = 10 * time.Second
	// sharedFaultPatience is how long a blocked leader may outlast a fault that the other copies have shared. Machines
	// do not thaw at the same moment. successorRecheck is the interval at which the leader asks those copies.
	sharedFaultPatience = 5 * time.Second
	successorRecheck    = 2 * time.Second
	// restartPatience is how long a leader may make no progress if a new epoch can help only by a restart. That applies
	// to a leader that has never served, and to a busy leader without which the other copies cannot serve.
	restartPatience = 5 * time.Minute
	// An epoch that fails within brakeWindow doubles the patience with the next leader, up to brakeWindow.
	brakeWindow = 10 * time.Minute
	// An epoch that ends within briefEpoch has hardly served. After several of them, a copy rests for up to maxRest,
	// which is also how long it may take to notice that an operator has corrected the cause.
	briefEpoch = 2 * time.Second
	maxRest    = 15 * time.Second
	// deposedRest is how long the deposed leader of an asynchronous shard stays out of the election. It allows for
	// several rounds of the other copies.
	deposedRest = 10 * time.Second
	// comparePatience is how long a restarted copy waits for the positions of the other copies that are in sync. It
	// allows for several attempts, and prolongs the outage if the database of such a copy is down while its node is up.
	comparePatience = time.Second
	// lossPatience is how long an election after an accepted loss keeps asking a storage that returns errors, before it
	// continues without that copy. It outlasts the restart of a storage agent.
	lossPatience = 10 * time.Second
	// If only crashed copies complete a majority, an election waits for the other voters for failover_after plus
	// absentVoterPatience, which allows for machines that start at different speeds. A voter whose node is up gets
	// busyPatience after its last progress. crashedTransferDelay lets the usual answers arrive before the leadership
	// moves.
	absentVoterPatience  = 10 * time.Second
	crashedTransferDelay = time.Second
	// resumePatience is how long an election waits for a leader whose hand-over has failed. It outlasts the back-off
	// after that failure.
	resumePatience = 2 * base.RetryMax
	// floorRefresh is the interval at which a leader raises the floor although all lagging voters seem to be below it.
	// A voter whose node does not answer may have passed the floor unnoticed. It costs each active shard one commit.
	floorRefresh = time.Minute
	// samplesPerMaxLoss limits the positions that a LagWatch remembers. The gap between them adds to the loss.
	samplesPerMaxLoss = 50
	// lostLeaders is how many numbers of ShardLeader.History a recovery skips. The lost nodes may have elected leaders
	// that no survivor has heard of, and an archive still has their logs. It is small, because PostgreSQL needs a file
	// for each skipped timeline.
	lostLeaders = 50
	// leaveTTL is how long the request of a copy to leave the set counts. The copy repeats it more often than that.
	leaveTTL = 2 * base.RetryMax
	// A disk is slow if slowSyncs synced writes in a row have each taken slowSyncTime, and slowDiskRatio times as long
	// as on the leader. Such a write may need two syncs, so a commit waits for at least 100 ms. There is one write
	// per second, so a checkpoint or a pause does not suffice.
	slowSyncs     = 10
	slowSyncTime  = 200 * time.Millisecond
	slowDiskRatio = 10
	// slowDiskTTL is how long a measurement of a disk counts. It outlasts the gap between two of them.
	slowDiskTTL = 5 * time.Second
	// A copy that has left the set stays out for minRejoinDelay. Each of its failures interrupts the writes, so the
	// delay doubles up to maxRejoinDelay, until the copy has not failed for flapMemory.
	minRejoinDelay = 500 * time.Millisecond
	maxRejoinDelay = 30 * time.Second // varies in [2 * time.Second, 30 * time.Second]
	flapMemory     = 2 * maxRejoinDelay
	// A replica that can neither lead the shard nor name a successor keeps the range's leadership for minRelayDelay.
	// The delay doubles up to maxRelayDelay, because a shard may wait for days, and each transfer writes to all disks.
	minRelayDelay = 250 * time.Millisecond
	maxRelayDelay = 8 * time.Second
)

// Limits, sizes and intervals, each with its reason.
const (
	// MaxLoan limits how long an agent may serve without a new message of its node. A restarted node treats its leases
	// as lent for that long. The loan of an active range is shorter than MaxLoan, because its lease rests on shorter
	// periods of support than that of an idle range.
	MaxLoan = 500 * time.Millisecond
	// minLoan is the shortest loan. All shards share one deadline, so one lease that is about to expire would stop them
	// all. Such a lease is not lent. A healthy lease has more than 100 ms left.
	minLoan = 60 * time.Millisecond
	// renewalsPerLoan is the number of renewals per loan period, so a renewal may be delayed by two thirds of the
	// period.
	renewalsPerLoan = 3
	// LoanTimeout, plus failover_after, is the time after which an agent that does not answer is detached, and
	// other nodes take over its shards.
	LoanTimeout = time.Second
)
