package primary

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// When a primary is blocked
//
// A primary resigns only if it has lost its server or its lease. Otherwise it keeps its role, and Cairn decides whether
// a failover would help. The agent reports the primary as blocked on evidence that its clients are not served:
//
//   - its postmaster accepts no connections (watchConnections), or
//   - the agent's queries time out, no lock explains that, and the server makes no progress (timeoutSnapshot), or
//   - its commits wait for a write of the WAL that does not end (observeWAL), or
//   - its disk hangs (watchDisk), or
//   - it refuses every login for long (watchLogins).
//
// Any other error from the server counts as an answer. It shows that the server is alive, and that the agent merely
// lacks something, such as a connection slot.
//
// This file decides, without I/O or a clock. Each watcher of the task adds its own observations to the facts, and asks
// judge. The watchers do not share one loop, because any observation may block for as long as a disk hangs.

// facts are the input of judge. An observation with its zero value is no evidence against the primary.
type facts struct {
	async      bool // commits do not wait for standbys
	diskStalls bool // a test write is slow, or has just been

	failoverAfter, unresponsiveAfter time.Duration

	withoutLease time.Duration
	postmaster   local.Hang
	walStall     time.Duration // how long processes have waited for a WAL write without any flush
	fullFor      time.Duration // how long the disk of the data has been full
	disk         diskFacts
	query        queryFacts
	logins       loginFacts
}

// diskFacts describe the test write that is in progress.
type diskFacts struct {
	dir     string
	waited  time.Duration
	excused time.Duration // the part of waited that precedes the latest flush of the WAL
}

// queryFacts describe an attempt to query the server that has failed.
type queryFacts struct {
	err        error
	unanswered time.Duration // since the last attempt that succeeded
	exit       error         // why the server is not running, or nil
	restarted  bool          // it has another postmaster

	snapshot, previous *timeoutSnapshot // set if this attempt, and the one before it, have timed out
}

// loginFacts describe a server that refuses every login.
type loginFacts struct {
	warning    string
	refusedFor time.Duration
}

// timeoutSnapshot is the state of a server at the time when an attempt to query it has timed out.
type timeoutSnapshot struct {
	processes    []server.Process
	walTime      time.Time // of the last write to the WAL
	inconclusive bool      // the timeout proves nothing: the agent waits for a lock, or process titles are off
}

// action is what a watcher should do.
type action string

const (
	keep   action = "keep"
	warn   action = "warn"
	block  action = "block" // report the primary as shard.Blocked
	resign action = "resign"
)

// verdict is the result of judge.
type verdict struct {
	action action
	reason error // unless the action is keep
	busy   bool  // for block: see shard.Condition.Busy
	hung   bool  // for block: see shard.Condition.Hung
}

var errNoLease = errors.New("the primary was stopped because it had no lease")

// judge decides whether a primary keeps its role.
func judge(f facts) verdict {
	if reason := f.checkEnded(); reason != nil {
		return verdict{action: resign, reason: reason}
	}
	if reason, busy := f.findBlockage(); reason != "" {
		// Any process may be waiting for a disk that stalls.
		return verdict{action: block, reason: errors.New(reason), busy: busy || f.diskStalls, hung: f.isSilent()}
	}
	if f.query.unanswered > local.StuckAfter {
		reason := fmt.Errorf("the primary keeps running, but the agent cannot query it: %w", f.query.err)
		return verdict{action: warn, reason: reason}
	}
	return verdict{action: keep}
}

// checkEnded returns an error if the primary has lost its lease or its server. Not even a pause excuses that.
func (f facts) checkEnded() error {
	switch {
	case f.withoutLease > leaseGrace+f.failoverAfter:
		return errNoLease
	case f.query.exit != nil:
		return f.query.exit
	case f.query.restarted:
		return errors.New("the server was restarted by hand")
	}
	return nil
}

// findBlockage returns why a primary that runs serves no client, or "".
func (f facts) findBlockage() (reason string, busy bool) {
	switch {
	case f.disk.hungFor() >= f.unresponsiveAfter:
		return disk.HungError{Dir: f.disk.dir}.Error(), true
	case f.walStall >= f.unresponsiveAfter: // it still answers queries, but cannot commit
		return "the primary cannot write its WAL: check its disk", true
	case f.postmaster.PID != 0:
		return "the primary does not answer: it accepts no connections", f.postmaster.Busy
	case f.query.snapshot != nil && f.query.snapshot.noProgressSince(f.query.previous):
		return "the primary does not answer, and makes no progress", false
	case f.logins.refusedFor >= local.BusyFactor*f.unresponsiveAfter && !f.async:
		// Open sessions may still commit. So this takes longer, and does not apply if a failover could lose commits.
		return f.logins.warning, false
	}
	return "", false
}

// isSilent reports whether the server does not answer at all. A restart would not help one that refuses logins.
func (f facts) isSilent() bool {
	return f.postmaster.PID != 0 || f.query.snapshot != nil && f.query.snapshot.noProgressSince(f.query.previous)
}

// hungFor returns for how long the test write has lasted since the primary has last flushed WAL.
func (d diskFacts) hungFor() time.Duration { return d.waited - d.excused }

// isImpaired reports whether the primary should ask for a hand-over. An asynchronous one does not: some statements
// still commit, and if the shutdown finds no room for its checkpoint, the failover could lose those.
func (f facts) isImpaired() bool { return f.fullFor > f.unresponsiveAfter && !f.async }

// noProgressSince reports whether the server has made no progress between two attempts in a row. The second attempt
// uses a new session, so a single stuck process does not count.
func (s *timeoutSnapshot) noProgressSince(earlier *timeoutSnapshot) bool {
	if earlier == nil || earlier.inconclusive || s.inconclusive || !s.walTime.Equal(earlier.walTime) {
		return false
	}
	return !slices.ContainsFunc(s.processes, func(p server.Process) bool {
		i := slices.IndexFunc(earlier.processes, func(e server.Process) bool { return e.PID == p.PID })
		return p.State == "R" || i >= 0 && p.IsSession() && p.Work != earlier.processes[i].Work
	})
}
