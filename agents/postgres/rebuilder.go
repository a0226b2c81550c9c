package postgres

import (
	"time"

	"github.com/cairndb/cairn/shard"
)

// rebuilder gives a standby the data that it cannot get by streaming. It belongs to one task of the standby.
type rebuilder struct {
	local   *instance
	archive *keeper
	leader  *leaderLink
	copy    shard.Copy
	clones  *cloneAttempts // outlasts the task
	started time.Time

	rebuiltAt   time.Time // when a clone or a rewind has last replaced the data
	fetched     fetchProgress
	lastSpooled string // the newest segment that this task has put in the spool
}

// newRebuilder returns the rebuilder of the copy that follows l.
func newRebuilder(l *leaderLink, k *keeper, clones *cloneAttempts) *rebuilder {
	return &rebuilder{local: l.local, archive: k, leader: l, copy: l.copy, clones: clones, started: time.Now()}
}

// hasRebuiltSince reports whether a clone or a rewind has replaced the data after a time.
func (r *rebuilder) hasRebuiltSince(t time.Time) bool { return r.rebuiltAt.After(t) }

// forgetAttempts resets the pause between clones, and the progress in the archive. Call it when the copy is whole.
func (r *rebuilder) forgetAttempts() {
	*r.clones = cloneAttempts{}
	r.fetched = fetchProgress{}
}
