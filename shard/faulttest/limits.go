package faulttest

import (
	"time"

	"github.com/cairndb/cairn/shard"
)

// ChoreTime is how long a Chore lasts without a fault. It exceeds the time after which agents call a server hung.
const ChoreTime = 7 * time.Second

const (
	// defaultMaxOutage leaves room for a failover_after of 5 s, a promotion, and a busy machine.
	defaultMaxOutage = 15 * time.Second
	// defaultMaxDiskOutage adds the 5 s in which an agent tells a hung disk from a slow one, and the time for which
	// Cairn then waits, because a file system that is frozen for a snapshot must cause no failover.
	defaultMaxDiskOutage = defaultMaxOutage + 5*time.Second + shard.BusyPatience
	// maxClosedPortOutage leaves room for an election that tests the ports of the candidates, but not for a second one.
	maxClosedPortOutage = 5 * time.Second
	// defaultPause lets each client send many requests within a lease, and costs little CPU.
	defaultPause = 20 * time.Millisecond
	// refusedPauses lengthens the pause of a client whose server refuses it, as followers do all the time.
	refusedPauses = 4
	// recoveryTimeout limits the start of a cluster, and its recovery from a fault. It covers several full copies.
	recoveryTimeout = 2 * time.Minute
	// pollInterval is the pause between two checks of a condition that spans several processes.
	pollInterval = 200 * time.Millisecond

	// requestTimeout limits a request of the load. A client of a silent server notices a failover up to this late.
	requestTimeout = time.Second
	// slowTimeout limits all other requests. A node waits two seconds for the other nodes.
	slowTimeout = 5 * time.Second
	// readWindow is the number of the latest acknowledged writes that a read covers.
	readWindow = 16
	// pageSize is the range of numbers in one request of the last read. It keeps an answer below gRPC's limit.
	pageSize = 20_000

	// warmUp is the time for which the load runs before a fault, and between the steps of a fault.
	warmUp = 500 * time.Millisecond
	// leaseTime is the time after a fault for which a write may still succeed on a leader that is fenced.
	leaseTime = 1500 * time.Millisecond
	// longestDefaultFailover is assumed if the group does not set failover_after, whose default depends on its storage.
	longestDefaultFailover = 5 * time.Second
	// lossSlack is the time that a leader gets, beyond max_loss, to notice a lag and to record it. A node reads the
	// status of an active copy at least every five seconds.
	lossSlack = 8 * time.Second
	// defaultMaxLoss is assumed for a system that has no such policy, or none that is limited.
	defaultMaxLoss = 10 * time.Second
	// snapshotAge is the age of a snapshot when a disk is rolled back. Cairn stamps the data once a second.
	snapshotAge = 3 * time.Second
	// freezeTime is the longest freeze of a volume that Cairn promises to outlast.
	freezeTime = 25 * time.Second
	// choreLead is the time for which a chore runs before its fault.
	choreLead = 2 * time.Second
	// busyTime is the length of the request in the fault busy-server. It is several times failover_after, and well
	// below shard.BusyPatience. The client gives up after the time of maxBusyAttempts.
	busyTime        = 12 * time.Second
	maxBusyAttempts = 5
	// pauseTime is the length of a short pause. It outlasts a lease, and is a fraction of longFailoverAfter.
	pauseTime         = 2 * time.Second
	longFailoverAfter = 10 * time.Second
	// policyDelay is the time in which a new policy reaches all nodes and agents. No request reports that.
	policyDelay = 3 * time.Second
	// switchovers is the number of hand-overs in that fault. Each leaves only milliseconds for a race.
	switchovers = 4
	// eventTimeout limits the wait for the event that reports a loss. A copy may report it when it rejoins.
	eventTimeout = 5 * time.Second
	// enduranceRest is the pause without clients before each measurement of Endure. Their connections end meanwhile.
	enduranceRest = 15 * time.Second

	// diskBytes is the size of each disk. The images are sparse, and are kept in memory.
	diskBytes = 1 << 30
	// nodePort is the port of each Cairn node, and databasePorts is the number of ports from Config.Port on.
	nodePort, databasePorts = 7400, 10
	// sniffBytes is the length of the start of a file that tells a text from a write-ahead log.
	sniffBytes = 512
	// minVoters is the number of voters with which a range survives the loss of one.
	minVoters = 3
	// exitNeedsOperator is the exit code of a node that a restart does not help.
	exitNeedsOperator = 10
)
