package shards

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// fenceTimeout limits one question to another node. A copy answers after one sync.
	fenceTimeout = 2 * time.Second
	// ownFenceGrace is how long a new leader waits for its own storage once the other answers suffice to choose another
	// copy. Usually it holds as much.
	ownFenceGrace = 250 * time.Millisecond
	// slowChoiceGrace is how long it waits for a further answer if the chosen copy needs long to lead. That answer may
	// show that a quicker copy is safe too.
	slowChoiceGrace = time.Second
	// callTimeout limits Follow and Confirm, and longCallTimeout Drop and a Lead without progress, which may have to
	// delete or recover much data.
	callTimeout     = 10 * time.Second
	longCallTimeout = 5 * time.Minute
	// A storage refuses a copy after refusalFailures failures over at least refusalTime. The refusal holds for
	// refusalTime after the last failure: longer than the interval at which a scheduler asks. Failures are forgotten
	// after failuresLast.
	refusalFailures = 3
	refusalTime     = 4 * time.Second
	failuresLast    = 10 * time.Minute
	// agentRestartTime is how long a new copy waits for a detached agent. A refusal discards what was copied, and
	// excludes the node for minutes.
	agentRestartTime = 20 * time.Second
	// monitorInterval is the interval for reading the latency of a storage in use. The status of its active copies is
	// read at every sweepTicks-th time, together with that of sweepCopies idle ones, so that the cost of idle shards
	// does not depend on their number.
	monitorInterval = time.Second
	sweepTicks      = 5
	sweepCopies     = 64
	// statusBatch limits the copies of one call of Status, to keep messages small.
	statusBatch = 1000
	// transferRetry is the time after which the leadership of a range is transferred to another replica: several syncs,
	// plus transferRoundTrips.
	transferRetry      = 500 * time.Millisecond
	transferRoundTrips = 4
	// handOverTimeout limits a planned hand-over. After that the leader continues.
	handOverTimeout = 5 * time.Second
	// A node repeats the obstacles of its copies every obstacleInterval, and the others forget one after obstacleLasts.
	// So an obstacle outlasts a few lost reports, and ends even if the report of its end is lost.
	obstacleInterval = 2 * time.Second
	obstacleLasts    = 4 * obstacleInterval
	// prepareTimeout limits PrepareYield, which may write a large buffer pool to disk.
	prepareTimeout = time.Minute
	// coresPerHandOver limits the copies of a node that have stopped for a hand-over. Each takes some 10 ms of CPU time
	// on the nodes of the shard, so that more at once only make all pauses longer.
	coresPerHandOver = 2
	// idleHandOvers is the number of idle shards that count like one in use: no client waits for them.
	idleHandOvers = 32
	// handOverPoll is the interval at which a node that stops looks for shards that it still leads.
	handOverPoll = 50 * time.Millisecond
	// handOverSlot is the longest time for which a hand-over delays others. After that it waits for its storage, not
	// for the CPU.
	handOverSlot = 250 * time.Millisecond
	// reconfigureTimeout limits giving an agent its settings when it attaches. Its copies wait for the first attempt.
	// shard.Configurable allows this long.
	reconfigureTimeout = 30 * time.Second
	// reconfigureRetry is the pause before the next attempt, which may reload a server.
	reconfigureRetry = time.Second
	// agentMessageBytes limits an answer of an agent. The status of 100,000 copies fits.
	agentMessageBytes = 64 << 20
	// statusTimeout limits a question to the storage about its copies, which it should answer from memory.
	statusTimeout = 2 * time.Second
)
