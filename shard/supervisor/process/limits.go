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
