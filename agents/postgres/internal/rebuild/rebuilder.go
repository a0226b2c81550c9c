// Package rebuild clones, rewinds or adopts the data of a standby, and fetches WAL for it from the archive. It also
// has the standby's view of its leader.
package rebuild

import (
	"context"
	"errors"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Rebuilder gives a standby the data that it cannot get by streaming. It belongs to one task of the standby.
type Rebuilder struct {
	local   *local.Instance
	archive *archive.Keeper
	leader  *Leader
	copy    shard.Copy
	clones  *CloneAttempts // outlasts the task
	started time.Time

	rebuiltAt   time.Time // when a clone or a rewind has last replaced the data
	fetched     fetchProgress
	spareBytes  int64  // what will be free on the data disk when the next clone has copied its files
	lastSpooled string // the newest segment that this task has put in the spool
}

// InProgress is the error of a step that has not failed, but has more to do: it has changed something, or is waiting
// for an event that takes milliseconds. It causes a warning only if it persists.
type InProgress string

// New returns the rebuilder of the copy that follows l.
func New(l *Leader, k *archive.Keeper, clones *CloneAttempts) *Rebuilder {
	return &Rebuilder{local: l.local, archive: k, leader: l, copy: l.copy, clones: clones, started: time.Now()}
}

// HasRebuiltSince reports whether a clone or a rewind has replaced the data after a time.
func (r *Rebuilder) HasRebuiltSince(t time.Time) bool { return r.rebuiltAt.After(t) }

// ForgetAttempts resets the pause between clones, and the progress in the archive. Call it when the copy is whole.
func (r *Rebuilder) ForgetAttempts() {
	*r.clones = CloneAttempts{}
	r.fetched = fetchProgress{}
}

func (p InProgress) Error() string { return string(p) }

// Freeze is the first step of a clone, and touches no data. It stops a whole copy from acknowledging more commits, and
// returns a position that covers those that the copy has acknowledged. A lost copy takes the leader's position as its
// floor, and can answer in an election again. Any other copy has its floor already.
func (r *Rebuilder) Freeze(ctx context.Context) (at shard.Position, _ error) {
	switch st := r.local.State(); {
	case st.Phase == durable.Lost:
		if err := r.local.Record(durable.FloorLearned{Floor: r.leaderPosition()}); err != nil {
			return at, tasks.AsRefusal(err)
		}
	case st.Phase == durable.Whole && !st.Superseded: // superseded data has acknowledged nothing since the recovery
		return r.detach(ctx)
	}
	return at, nil
}

// detach stops a whole copy from acknowledging more commits, and returns its final position.
func (r *Rebuilder) detach(ctx context.Context) (shard.Position, error) {
	if err := errors.Join(r.local.Record(durable.Detached{}), r.local.Disconnect(ctx)); err != nil {
		return shard.Position{}, err
	}
	held, err := r.local.Held(ctx)
	return held.Position, err
}

// leaderPosition returns a position that covers all commits that any copy had acknowledged at the last inspection.
func (r *Rebuilder) leaderPosition() shard.Position {
	return shard.Position{Epoch: r.leader.Source.Timeline, Offset: r.leader.Source.Flushed}
}

// AdoptStandby takes over a running standby. The next call of step points the standby at the leader.
func (r *Rebuilder) AdoptStandby(ctx context.Context) error {
	conn, f, err := r.local.InspectForeign(ctx)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	if !f.Standby {
		return tasks.Refuse("%s is not a standby of the leader at %s: it was left alone",
			r.local.Server().Data, r.copy.Leader.Endpoint)
	} else if f.SystemID != r.leader.Source.SystemID {
		return r.leader.RefuseOtherCluster(f.SystemID)
	}
	r.local.Log().Info("adopting the standby", "path", r.local.Server().Data)
	err = r.local.Record(durable.StandbyAdopted{Adoption: f.Adoption(r.copy.Epoch), Floor: r.leaderPosition()})
	return errors.Join(InProgress("connecting"), err)
}
