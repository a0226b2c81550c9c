package rig

import "time"

const (
	// Patience limits every wait. A passing test never reaches it.
	Patience = 90 * time.Second
	// rateWindow is the time over which the rate of a transfer is measured. It spans several pauses of a paced tool.
	rateWindow = 4 * time.Second
	// commandTimeout limits a command of cairn. A rollout waits for each machine in turn.
	commandTimeout = 5 * Patience
	// firstPause is the pause after the first attempt of a wait. It is short, because most waits are.
	firstPause = 50 * time.Millisecond
	// pollInterval is the longest pause of a wait. It leaves the CPU to the servers, although many attempts run cairn.
	pollInterval = 300 * time.Millisecond
	// signalPoll is the interval at which the rig checks whether a signal has taken effect.
	signalPoll = 2 * time.Millisecond

	// rowTimeout is the time that a missing row gets to appear, because a test may end while an agent sets data aside.
	rowTimeout = 30 * time.Second
	// readTimeout limits one read of a server or of the list of kept data. A test may leave both suspended.
	readTimeout = 5 * time.Second
	// maxRowsShown limits the lost rows in a message.
	maxRowsShown = 20

	// loadClients is the number of connections of a varying load, which keeps one rate for up to maxLoadStep. So the
	// rate differs between the windows of a gate, and also within them.
	loadClients = 4
	maxLoadStep = 15 * time.Second

	// statusDelay is how long a status may stay green after a promise was broken.
	statusDelay = 15 * time.Second
	// replicationTime is how long a working copy may take to show an acknowledged write on a busy host.
	replicationTime = 2 * time.Second

	// supportDuration makes leases long, so that a busy host causes no failover.
	supportDuration = "1s"
)

// shortReplaceAfter is longer than the restart of a small server, and much shorter than Patience.
const shortReplaceAfter = 5 * time.Second
