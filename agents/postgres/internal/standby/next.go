package standby

import (
	"fmt"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/rebuild"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
)

// What a standby does next
//
// This file decides how a standby that does not stream gets back to a leader that is ready: above all, whether it is
// rewound or cloned. It does no I/O, and reads no clock. Some facts are costly, so they start out unknown, and the
// decision may be to find one out. repair.go then does that, and asks again. A delayed observer receives its WAL in
// another way: see stepDelayed.

// facts are the input of next. A nil pointer is a fact that is not known yet.
type facts struct {
	state     durable.State
	epoch     shard.Epoch // at which the copy follows
	leader    wal.Source
	foreign   bool // the leader is a foreign primary
	adoptable bool // the copy has no data, but its directory is listed under adopt, and is not empty

	restarted  bool          // this task has started the server
	stuckFor   time.Duration // how long the attached copy has failed to stream
	replayed   uint64        // the replayed LSN at the last sample
	replayIdle time.Duration // how long that LSN has stayed the same

	own           *ownWAL
	recoveryPoint *recoveryPoint
	leaderLacks   map[uint64]bool // by LSN: whether the leader has removed the WAL that follows it
	mayFetch      *bool           // the copy may use the repository
	fetchErr      error           // why the action fetch has failed
	isSetAside    bool            // the action setAside has succeeded
	mustKeep      error           // why the data may have acknowledged commits that setAside has not saved
}

// ownWAL describes the WAL of the standby.
type ownWAL struct {
	err           error // why it cannot be described
	end           wal.End
	fork          uint64      // the LSN up to which the leader has the same WAL; only if the standby has diverged
	newestHistory shard.Epoch // only if it is attached, and has not diverged
}

// recoveryPoint is the position from which on the server is consistent, according to pg_control.
type recoveryPoint struct {
	at       shard.Position
	readable bool
}

// action is what a standby should do.
type action string

// These actions add to the facts, and another decision follows at once.
const (
	readOwnWAL        action = "read own WAL"
	readRecoveryPoint action = "read recovery point"
	askLeaderForWAL   action = "ask leader for WAL" // that follows decision.lsn
	askRepository     action = "ask repository"
	setAside          action = "set aside" // save the WAL that is about to be discarded
)

// These actions end the step.
const (
	stream  action = "stream" // let the server connect to the leader
	wait    action = "wait"
	logIn   action = "log in" // to the leader again, which reveals whether the password has changed
	restart action = "restart"
	rewind  action = "rewind"
	fetch   action = "fetch" // the WAL from decision.lsn on from the archive; a failure adds to the facts
	clone   action = "clone"
	freeze  action = "freeze" // stop acknowledging commits, and clone when the shard is resumed
	adopt   action = "adopt"
	refuse  action = "refuse" // the data belongs to another cluster
)

// decision is the result of next.
type decision struct {
	action action
	lsn    uint64
	reason string // for a restart or a clone
	err    error  // what the copy waits for
}

const supersededReason = "the shard was recovered from another copy"

// next returns the next action of a standby that does not stream from a leader that is ready.
func next(f facts) decision {
	switch st := f.state; {
	case !st.HasData() && st.SystemID == 0 && st.Phase != durable.Partial && f.adoptable:
		// A copy without data gets it by adopting a running standby, or by cloning the leader.
		return decision{action: adopt}
	case !st.HasData():
		return f.cloneBecause("the copy is " + string(st.Phase))
	case st.Superseded:
		return f.cloneBecause(supersededReason)
	case st.SystemID != f.leader.SystemID && st.Adopted == 0 && !f.foreign:
		// Two copies have run initdb, and the other one has won.
		return f.cloneBecause("the leader has created another database")
	case st.SystemID != f.leader.SystemID:
		return decision{action: refuse}
	case st.Attached != f.epoch:
		return f.attach()
	}
	return f.diagnose()
}

// attach lets a fenced standby stream, unless it has WAL that the leader lacks. Such a standby must not even connect:
// it would report its own LSNs as flushed. A recovering copy is not checked: it may need the stream before it accepts
// sessions, and it streams under its conf.NonVoterName, which cannot acknowledge commits. diagnose finds out if it has
// diverged.
func (f facts) attach() decision {
	switch {
	case f.state.Phase != durable.Whole:
		return decision{action: stream}
	case f.own == nil:
		return decision{action: readOwnWAL}
	case f.own.err != nil:
		return waitFor(f.own.err)
	case !f.leader.Diverged(f.own.end.Position):
		return decision{action: stream}
	case !f.leader.Diverged(shard.Position{Epoch: f.own.end.Epoch, Offset: f.replayed}) && !f.restarted:
		// WAL beyond the fork that was not replayed may be only part of a record. After a restart, the server reports
		// only complete records, so one restart may make the rewind unnecessary.
		return decision{action: restart, reason: "its WAL may end within a record"}
	}
	return f.rewindOrClone()
}

// rewindOrClone decides how a copy gets rid of the WAL that the leader lacks.
func (f facts) rewindOrClone() decision {
	switch lacks, known := f.leaderLacks[f.own.fork]; {
	case f.own.end.Epoch > f.leader.Timeline:
		return waitFor(fmt.Errorf("the copy is on timeline %d, and the leader on the earlier timeline %d",
			f.own.end.Epoch, f.leader.Timeline))
	case f.state.Paused:
		return waitFor(local.ErrPaused)
	case !f.isSetAside:
		return decision{action: setAside}
	case f.mustKeep != nil: // a clone keeps the data, and a rewind would not
		return f.cloneBecause(fmt.Sprint("a rewind would overwrite data that must be kept: ", f.mustKeep))
	case f.state.Rewinds >= maxRewinds:
		return f.cloneBecause("rewinds have not helped")
	case !known:
		return decision{action: askLeaderForWAL, lsn: f.own.fork}
	case lacks: // pg_rewind would succeed, but the server would never get the missing WAL
		return f.cloneBecause("the leader no longer has the WAL from the fork at " + wal.FormatLSN(f.own.fork))
	}
	return decision{action: rewind}
}

// diagnose finds out why an attached standby does not stream from a leader that is ready. PostgreSQL would retry
// indefinitely.
func (f facts) diagnose() decision {
	switch {
	case f.stuckFor < local.StuckAfter:
		return waitFor(rebuild.InProgress("connecting"))
	case f.own == nil:
		return decision{action: readOwnWAL}
	case f.own.err != nil:
		return f.awaitConsistency()
	}
	end := f.own.end
	switch lacks, known := f.leaderLacks[end.Offset]; {
	case f.leader.Diverged(end.Position):
		return f.rewindOrClone()
	case !known:
		return decision{action: askLeaderForWAL, lsn: end.Offset}
	case lacks:
		return f.fetchOrClone(end.Offset)
	case end.NoSession != nil:
		return waitFor(fmt.Errorf("the agent cannot query the server: %w", end.NoSession))
	case f.replayIdle < local.StuckAfter:
		return waitFor(rebuild.InProgress("replaying its local WAL"))
	case f.replayIdle > restartAfter && f.stuckFor > restartAfter,
		f.own.newestHistory > end.Epoch+1 && end.Epoch < f.leader.Timeline:
		// A standby keeps its target timeline until it restarts, even if the leader is on another branch. Such an
		// outdated target is likely if there is a timeline between the standby's own and the newest.
		return decision{action: restart, reason: "it does not stream"}
	}
	return decision{action: logIn}
}

// awaitConsistency handles a server that accepts no connections yet. After a rewind, it may never become consistent,
// for example if it was rewound to an earlier leader. The clone of a backup may need more WAL than the tool has
// reported.
func (f facts) awaitConsistency() decision {
	rewound := f.state.Rewinds > 0
	if !rewound && f.state.Origin != durable.FromBackup {
		return waitFor(f.own.err)
	} else if f.recoveryPoint == nil {
		return decision{action: readRecoveryPoint}
	}
	needed := f.recoveryPoint.at
	switch lacks, known := f.leaderLacks[needed.Offset]; {
	case !f.recoveryPoint.readable, !rewound && needed.Offset == 0:
	case rewound && (f.leader.Diverged(needed) || lacks):
		return f.cloneBecause("the leader does not have the WAL that completes the rewind")
	case !known:
		return decision{action: askLeaderForWAL, lsn: needed.Offset}
	case lacks:
		return f.fetchOrClone(needed.Offset)
	}
	return waitFor(f.own.err)
}

// fetchOrClone continues a copy whose next WAL, from an LSN on, the leader has removed. It clones the leader if the
// archive cannot help.
func (f facts) fetchOrClone(lsn uint64) decision {
	reason := "the leader no longer has the WAL from " + wal.FormatLSN(lsn)
	switch {
	case f.state.Paused, f.mayFetch != nil && !*f.mayFetch:
		return f.cloneBecause(reason)
	case f.mayFetch == nil:
		return decision{action: askRepository}
	case f.fetchErr != nil:
		return f.cloneBecause(fmt.Sprint(reason, ", and the archive does not help: ", f.fetchErr))
	}
	return decision{action: fetch, lsn: lsn}
}

func (f facts) cloneBecause(reason string) decision {
	if f.state.Paused {
		return decision{action: freeze}
	}
	return decision{action: clone, reason: reason}
}

func waitFor(err error) decision { return decision{action: wait, err: err} }
