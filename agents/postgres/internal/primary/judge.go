package primary

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

// When a primary resigns
//
// A failover ends all sessions, so a primary is replaced only on evidence that its clients are not served:
//
//   - its postmaster accepts no connections (watchConnections), or
//   - the agent's queries time out, no lock explains that, and the server makes no progress (timeoutSnapshot), or
//   - its commits wait for a write of the WAL that does not end (observeWAL), or
//   - its disk hangs (watchDisk), or
//   - it refuses every login, and its standbys do not (watchLogins).
//
// Any other error from the server counts as an answer. It shows that the server is alive, and that the agent merely
// lacks something, such as a connection slot.
//
// This file decides, without I/O or a clock. Each watcher of the task adds its own observations to the facts, and asks
// judge. The watchers do not share one loop, because any observation may block for as long as a disk hangs.

// facts are the input of judge. An observation with its zero value is no evidence against the primary.
type facts struct {
	paused     bool
	async      bool // commits do not wait for standbys
	awaitsDisk bool // the disk stalls, and no copy could take over

	failoverAfter, unresponsiveAfter, diskPatience, spacePatience time.Duration

	withoutLease   time.Duration
	postmasterHung bool
	walStall       time.Duration // how long processes have waited for a WAL write without any flush
	fullFor        time.Duration // how long the disk of the data has been full
	disk           diskFacts
	query          queryFacts
	logins         loginFacts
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
	warning        string
	refusedFor     time.Duration
	standbysTested bool
	standbysErr    error // why too few standbys accept logins, or nil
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
	keep         action = "keep"
	warn         action = "warn"
	testStandbys action = "test standbys" // and ask again
	resign       action = "resign"
)

// verdict is the result of judge.
type verdict struct {
	action action
	reason error // for warn and resign
}

var errNoLease = errors.New("the primary was stopped because it had no lease")

// judge decides whether a primary keeps its role.
func judge(f facts) verdict {
	if reason := cmp.Or(f.checkEnded(), f.checkHung()); reason != nil {
		return verdict{resign, reason}
	}
	refusesLogins := f.mayResignForLogins() && f.logins.refusedFor >= local.BusyFactor*f.unresponsiveAfter
	switch {
	case refusesLogins && !f.logins.standbysTested:
		return verdict{action: testStandbys}
	case refusesLogins && f.logins.standbysErr == nil:
		return verdict{resign, errors.New("the primary was stopped because " + f.logins.warning)}
	case refusesLogins:
		return verdict{warn, f.logins.standbysErr}
	case f.query.unanswered > local.StuckAfter && !f.mayHang():
		return verdict{warn, fmt.Errorf("the primary keeps running, but the agent cannot query it: %w", f.query.err)}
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

// checkHung returns an error if the primary runs, but has to be stopped because it serves no client.
func (f facts) checkHung() error {
	const stopped = "the primary was stopped because "
	switch {
	case f.mayHang(): // for example, an operator may be stopping it
	case f.isDiskHung():
		return fmt.Errorf(stopped+"the disk of %s did not answer for %s", f.disk.dir, f.diskPatience)
	case f.walStall >= f.diskPatience: // it still answers queries, but cannot commit
		return fmt.Errorf(stopped+"it could not write its WAL for %s: check its disk", f.diskPatience)
	case f.postmasterHung:
		return fmt.Errorf(stopped+"it did not answer for %s: it accepts no connections", f.unresponsiveAfter)
	case f.query.snapshot != nil && f.query.snapshot.noProgressSince(f.query.previous):
		return fmt.Errorf(stopped+"it did not answer for %s, and made no progress", f.unresponsiveAfter)
	}
	return nil
}

// mayHang reports whether the primary keeps its role even if it does not answer.
func (f facts) mayHang() bool { return f.paused || f.awaitsDisk }

// isDiskHung reports whether a test write has lasted too long, and the primary has flushed no WAL meanwhile.
func (f facts) isDiskHung() bool { return f.disk.waited-f.disk.excused >= f.diskPatience }

// mayResignForLogins reports whether refused logins count against the primary. Open sessions may still commit, so an
// asynchronous primary is kept: a failover could lose their commits.
func (f facts) mayResignForLogins() bool { return !f.async && !f.paused }

// isImpaired reports whether the primary should ask for a hand-over. An asynchronous one does not: some statements
// still commit, and if the shutdown finds no room for its checkpoint, the failover could lose those.
func (f facts) isImpaired() bool { return f.fullFor > f.spacePatience && !f.async }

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
