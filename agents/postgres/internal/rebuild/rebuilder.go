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
	"github.com/cairndb/cairn/shard/supervisor"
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

// Freeze is the first step of a clone, and touches no data. It returns the result of freezeFloor. A lost copy records
// that floor, and can answer in an election again.
func (r *Rebuilder) Freeze(ctx context.Context) (shard.Position, error) {
	floor, err := r.freezeFloor(ctx)
	if err != nil || r.local.State().Phase != durable.Lost {
		return floor, err
	}
	if err := r.local.UpdateState(func(s *durable.State) { s.Phase, s.Floor = durable.Partial, floor }); err != nil {
		return floor, supervisor.AsRefusal(err)
	}
	return floor, nil
}

// freezeFloor returns the value for durable.State.Floor: a position that covers everything that the copy has
// acknowledged. It also stops a whole copy from acknowledging more.
func (r *Rebuilder) freezeFloor(ctx context.Context) (shard.Position, error) {
	st := r.local.State()
	if st.HasData() && st.Superseded { // it has acknowledged nothing since the recovery
		return shard.Position{}, nil
	}
	switch st.Phase {
	case durable.Lost:
		return shard.Position{Epoch: r.leader.Source.Timeline, Offset: r.leader.Source.Flushed}, nil
	case durable.Whole:
		err := r.local.UpdateState(func(s *durable.State) { s.Attached = 0 })
		if err := errors.Join(err, r.local.Disconnect(ctx)); err != nil {
			return shard.Position{}, err
		}
		held, err := r.local.Held(ctx)
		return held.Position, err
	default:
		return st.Floor, nil
	}
}

// AdoptStandby takes over a running standby. The next call of step points the standby at the leader.
func (r *Rebuilder) AdoptStandby(ctx context.Context) error {
	conn, f, err := r.local.InspectForeign(ctx)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	if !f.Standby {
		return supervisor.Refuse("%s is not a standby of the leader at %s: it was left alone",
			r.local.Server().Data, r.copy.Leader.Endpoint)
	} else if f.SystemID != r.leader.Source.SystemID {
		return r.leader.RefuseOtherCluster(f.SystemID)
	}
	r.local.Log().Info("adopting the standby", "path", r.local.Server().Data)
	err = r.local.UpdateState(func(st *durable.State) {
		f.Record(st, durable.Recovering, r.copy.Epoch)
		st.Attached = r.copy.Epoch
		st.Floor = shard.Position{Epoch: r.leader.Source.Timeline, Offset: r.leader.Source.Flushed}
	})
	return errors.Join(InProgress("connecting"), err)
}
