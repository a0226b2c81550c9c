package postgres

// follower makes a copy follow its leaders. It keeps what must outlast the task of one epoch. Its methods run within
// the calls of the copy.
type follower struct {
	local   *instance
	archive *keeper
	watcher *watcher

	// Used by the task, and by calls that have stopped it.
	clones   cloneAttempts
	restarts backoff // spaces out the restarts that settings, logical slots and updates require
}

// newFollower returns the follower of a copy.
func newFollower(in *instance, k *keeper, w *watcher) *follower {
	return &follower{local: in, archive: k, watcher: w}
}

// forgetClones lets the next clone start at once. No task may be running.
func (f *follower) forgetClones() { f.clones = cloneAttempts{} }
