package oracle

import "time"

// MaxMachines limits the size of a cluster, so that the search for a placement can be exhaustive.
const MaxMachines = 7

const (
	// replicas is the number of copies of each shard, which is Cairn's default.
	replicas = 3
	// statusDelay is how long a status may stay green after a promise was broken.
	statusDelay = 15 * time.Second
	// failoverTime limits the outage of a shard with a working majority. It covers the patience with a hung disk.
	failoverTime = 45 * time.Second
	// copyTime limits a repair after replace_after. It covers the detection of the fault, and twice the time to copy
	// all shards one after another.
	copyTime = time.Minute
	// trialTime is how long a trial replacement may take to earn the next ones: its copy must work for a minute.
	trialTime = 70 * time.Second
	// harmTime is how long after replace_after the oracle keeps watching a cluster that cannot be repaired.
	harmTime = 20 * time.Second

	// The pause between two looks is lookInterval + (time since the step began)/lookSlowdown. It grows, because each
	// look costs CPU time.
	lookInterval = 2 * time.Second
	lookSlowdown = 16
	// requestTimeout limits a write or a read of markers. It is many times the slowest sync of a simulated disk.
	requestTimeout = time.Second
	// replicationTime is how long a working copy may take to receive a write that a majority has acknowledged.
	replicationTime = 200 * time.Millisecond
	// stopTime is how long after its last write a shard may still complete a change of its voters.
	stopTime = 10 * time.Second

	// A volume certainly has room for a copy if it stays below safeFill with copyGrowth times the size of the shard.
	// The database keeps a value in its log, in a table, and in the log of Pebble.
	safeFill   = 0.8
	copyGrowth = 4
	// ballastItemBytes is the size of the items that give a shard its size.
	ballastItemBytes = 256 << 10

	// failoversPerFault bounds the changes of a shard's leader for each fault: the failover itself, a hand-over to a
	// new copy, and one for the balance.
	failoversPerFault = 3
	// copiesPerLoss bounds the copies that are made for each lost one: the repair, and a move for the balance.
	copiesPerLoss = 2
)
