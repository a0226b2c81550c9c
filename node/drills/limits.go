package drills

import "time"

// Limits and intervals, each with its reason.
const (
	// writeInterval is the pause between two writes, and so the resolution of the measured pause.
	writeInterval = 20 * time.Millisecond
	// writeTimeout is how long the writer waits for one copy. It is like the connect_timeout of a client.
	writeTimeout = 5 * time.Second
	// rowsPerLeader is the number of rows that each leader must acknowledge before the drill continues.
	rowsPerLeader = 5
	// outageTimeout is how long a leader may take to acknowledge those rows. Clients may be waiting too, and a
	// promotion after a hand-over takes about a second.
	outageTimeout = 30 * time.Second
	// catchUpTimeout is how long a former leader may take to restart as a follower, and to catch up. It runs from the
	// last progress.
	catchUpTimeout = 3 * time.Minute
	// stepTimeout limits any other step, with its repetitions. It covers a failover, and the checkpoint with which
	// PostgreSQL drops a database. For a hand-over it runs from the last progress, and outlasts that of PrepareYield.
	stepTimeout = 2 * time.Minute
	// cleanUpTimeout limits each call after an interruption, because a node that stops waits for it. The next drill, or
	// the storage itself, removes what is left.
	cleanUpTimeout = 10 * time.Second
	// pollInterval is the pause before the drill asks again.
	pollInterval = 250 * time.Millisecond
	// pollsPerReport limits the progress of a restore, which changes with each WAL segment, to a line in five seconds.
	pollsPerReport = 20
)
