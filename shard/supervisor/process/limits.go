package process

import "time"

// Limits of a server's process.
const (
	// minRestartPause and maxRestartPause limit the pause before a server that keeps failing is started again. Each
	// start may make the leader send all data. The pause is reset once the server has run for stableAfter.
	minRestartPause = 500 * time.Millisecond
	maxRestartPause = 10 * time.Second
	stableAfter     = 10 * time.Second
	// maxLogBytes is the size at which a server's log is rotated. One previous file is kept. Even a server that logs
	// each request adds only a small multiple of that size within rotateInterval.
	maxLogBytes    = 32 << 20
	rotateInterval = 10 * time.Second
	// logTailBytes is how much of the end of a server's log is searched for the cause of an exit. It leaves room for a
	// line from each session after that cause.
	logTailBytes = 16 << 10
	// exitLines and exitBytes limit the part of the log that explains an exit in a status.
	exitLines = 3
	exitBytes = 600
)

// Limits of RelayLogs.
const (
	// relayInterval is how long a line may wait in a log. No server fills a log again so soon after its rotation.
	relayInterval = 250 * time.Millisecond
	// relayLineBytes is the length up to which a line is copied in one piece, so that the logs of servers do not mix.
	relayLineBytes = 64 << 10
	// relayStopTimeout is how long a blocked reader or disk delays the exit of the agent.
	relayStopTimeout = time.Second
)

// Limits of a Throttle.
const (
	// maxPause keeps a pause below 2 s, even if the agent wakes up late. That is far below the time-outs of
	// replication, of TCP and of object stores.
	maxPause = 1500 * time.Millisecond
	// minStepBytes is what a process may write between two pauses, whatever the limit. So no transfer starves, and a
	// process that only waits or syncs is not suspended. It is large enough to reopen the window of a TCP connection.
	minStepBytes = 256 << 10
	// burstTime is the time for which unused credit is kept. It evens out the gaps between files.
	burstTime = 250 * time.Millisecond
	// maxDebtBytes limits the excess that later pauses make up for. It covers an agent that gets no CPU for a while.
	maxDebtBytes = 256 << 20
	// A process is observed at intervals from minPacePoll to maxPacePoll, on the assumption that it writes at most
	// peakBytesPerMicrosecond, or 2 GB/s. One reading takes some tens of microseconds.
	minPacePoll             = time.Millisecond
	maxPacePoll             = 50 * time.Millisecond
	peakBytesPerMicrosecond = 2000
	// exitGrace is how long a process may take to exit after Linux has started to hide its counters.
	exitGrace = time.Second
)
