package postgres

// replication sets the rule by which a primary waits for its standbys, and reports their progress. An adoption needs
// both before the primary has a task.
type replication struct {
	local   *instance
	watcher *watcher

	// replays has the progress of the standbys, by the pid of their WAL sender. It is used by the task, and by calls
	// that have stopped it.
	replays map[int]replayProgress
}
