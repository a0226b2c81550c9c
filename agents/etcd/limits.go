package etcd

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// pollInterval is the interval at which the agent reads a server's status. It is short compared with an election,
	// which takes a second.
	pollInterval = 250 * time.Millisecond
	// retryInterval is the pause before a server is started again, or tries again to join.
	retryInterval = 500 * time.Millisecond
	// recoveryInterval is the pause after a costly step has failed, such as a recovery, which copies the whole log.
	recoveryInterval = 10 * time.Second
	// leaderlessTime is how long a member has no leader before the agent checks its peers' addresses. It leaves time
	// for an ordinary election, which a restart would disturb.
	leaderlessTime = 3 * time.Second
	// statusTimeout is how long a server may take to report its status before it counts as down. The timeout is short,
	// because etcd serves the status from memory.
	statusTimeout = time.Second
	// maxSilentPolls is the number of such time-outs in a row that cause a warning. A start takes less time.
	maxSilentPolls = 4
	// maxIdlePolls is the number of time-outs in a row after which the agent restarts a server that is suspended or
	// deadlocked: about half a minute.
	maxIdlePolls = 24
	// progressBytes is the least that a silent server must read or write between two polls to count as loading. Raft's
	// own messages are much smaller.
	progressBytes = 64 << 10
	// snapshotIdleTime is the age at which an incomplete snapshot counts as the remains of a failed transfer. etcd ends
	// a transfer that is silent for five seconds.
	snapshotIdleTime = 15 * time.Second
	// A copy stays down after maxExits servers in a row have each exited within stableAfter.
	maxExits    = 2
	stableAfter = 10 * time.Second
	// requestTimeout limits a request that needs a quorum. etcd drops proposals silently during an election, or during
	// another change of members.
	requestTimeout = 3 * time.Second
	// stopTimeout is how long a server may take to stop before it is killed. A leader first transfers its leadership.
	stopTimeout = 3 * time.Second
	// caughtUpEntries is the maximum lag of a member that has caught up: a fraction of a second of writes at full load.
	caughtUpEntries = 1000
	// maxPanicBytes is the end of the log in which the agent looks for a panic. A stack trace takes a few kilobytes.
	maxPanicBytes = 64 << 10
)

// logBytes is the space for the log of a new member: the file that etcd writes, and the next one, which it allocates in
// advance.
const logBytes = 2 * 64_000_000
