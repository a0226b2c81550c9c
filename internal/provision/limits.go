package provision

import "time"

const (
	// pollInterval is the pause between two checks of a condition that takes seconds, such as a node that joins.
	pollInterval = 500 * time.Millisecond
	// startPatience is how long a plan waits for an agent or a leader that may just be starting. After that, it
	// continues without them, because the declaration may be what repairs them.
	startPatience = 30 * time.Second
	// requestTimeout limits a request that the leader of `sys` answers at once. It covers an election.
	requestTimeout = 30 * time.Second
	// unlockTimeout limits the release of the lock, which otherwise expires.
	unlockTimeout = 2 * time.Second
	// restoreCheckTimeout limits the checks before a restore, in which every copy reads the repository.
	restoreCheckTimeout = time.Hour
)
