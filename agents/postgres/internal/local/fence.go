package local

import (
	"context"
	"fmt"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Fence refuses all epochs below e, and returns what the copy holds.
func (in *Instance) Fence(ctx context.Context, e shard.Epoch) (shard.Held, error) {
	if in.calls.TaskRuns(e) { // a late call must not stop the task that already runs at this epoch
		return shard.Held{}, fmt.Errorf("epoch %d has a leader already", e)
	}
	if err := in.Accept(ctx, e); err != nil {
		return shard.Held{}, err
	}
	held, err := in.Held(ctx)
	if err != nil {
		return held, err
	}
	in.Observe(func(o *Observation) {
		held.Async.Heard = o.Held.Async.Heard
		o.Failure = ""
		o.Outage = Outage{}
		o.Held.Position = held.Position
	})
	held.Candidacy.Stamp, err = in.currentStamp()
	return held, err
}

// Accept ends the replication of earlier epochs, in both directions, and then records the epoch.
func (in *Instance) Accept(ctx context.Context, e shard.Epoch) error {
	term := in.Leadership()
	in.calls.StopTask()
	in.ShutDownFenced(ctx, term)
	if err := in.KillPrimary(ctx); err != nil {
		return err
	}
	if err := in.CheckData(ctx); err != nil {
		return err
	}
	if st := in.State(); st.HasData() && st.Attached != e {
		if err := in.Disconnect(ctx); err != nil {
			return err
		}
	}
	return in.Record(durable.EpochAccepted{Epoch: e})
}

// Disconnect stops a standby's WAL receiver, and keeps it from reconnecting. Configuring the zero role removes the
// receiver's credentials, which takes effect without a reload (see AdmitReceiver).
func (in *Instance) Disconnect(ctx context.Context) error {
	if err := in.Configure(Role{}); err != nil {
		return err
	}
	err := tasks.Poll(ctx, func() (bool, error) {
		gone := in.server.SignalAll("walreceiver", syscall.SIGTERM) == 0
		if !gone {
			in.server.SignalAll("walreceiver", syscall.SIGCONT) // a suspended process cannot handle SIGTERM
		}
		return gone, nil
	})
	if err != nil {
		return fmt.Errorf("stop the WAL receiver: %w", err)
	}
	return nil
}

// ShutDownFenced tries a fast shutdown of a primary that has lost its role, if the module keeps its clients out. The
// clients then get a proper error, and the server needs no crash recovery. term may be nil. The caller kills any
// remaining processes.
//
// A commit that waits for standbys never ends by itself, and the next leader may need this copy. So the sessions get
// only sessionsExitTimeout, and the last checkpoint only fencedStopTimeout.
func (in *Instance) ShutDownFenced(ctx context.Context, term *Leadership) {
	if term == nil || !term.HasModule.Load() || term.HasLease() || !in.server.Running() || in.State().Paused {
		return // the shutdown checkpoint would make a rewind necessary, and a paused shard refuses rewinds
	}
	if in.Configure(Role{keepsWAL: true}) != nil {
		return
	}
	limit := fencedStopTimeout
	if deadline, ok := ctx.Deadline(); ok { // leave most of the time for the caller's remaining steps
		limit = min(limit, time.Until(deadline)/4)
	}
	in.log.Info("shutting down the primary", "reason", "its epoch has ended")
	in.killed = true
	in.server.Signal(syscall.SIGINT)
	start := time.Now()
	_ = tasks.Poll(ctx, func() (bool, error) { // after an error, the server is killed
		in.server.SignalAll("walsender", syscall.SIGTERM) // they would wait for standbys that follow another primary
		stuck := time.Since(start) > sessionsExitTimeout &&
			slices.ContainsFunc(in.server.ReadProcesses(), server.Process.IsSession)
		return !in.server.Running() || stuck || time.Since(start) > limit, nil
	})
}

// KillPrimary kills the server if it may be a primary. A shutdown would wait for sessions and standbys.
func (in *Instance) KillPrimary(ctx context.Context) error {
	in.self.Stop()
	switch st := in.State(); {
	case !st.IsPrimary():
		return nil
	case st.Paused && !disk.Exists(in.server.Path("postmaster.pid")) &&
		disk.Exists(in.server.Path("standby.signal")):
		// An operator has stopped the server. Any processes belong to the operator's restart, which comes up as a
		// standby, so do not kill them.
		return in.Record(durable.PrimaryStopped{})
	}
	if in.server.Running() {
		in.log.Info("killing the primary", "reason", "its epoch has ended")
		in.killed = true
	}
	if err := in.server.Kill(ctx); err != nil {
		return err
	}
	in.lastStart = time.Time{}
	if in.server.SystemID() == in.State().SystemID {
		if err := in.server.MarkStandby(); err != nil {
			return err
		}
	}
	return in.Record(durable.PrimaryStopped{})
}

// KillPostmaster kills the server's first process without any access to the disk.
func (in *Instance) KillPostmaster(p *os.Process) { in.killed = p.Kill() == nil }

// Held returns the position of a fenced copy, and whether the copy is fit to lead.
func (in *Instance) Held(ctx context.Context) (shard.Held, error) {
	if held, ok, err := in.foreignPrimary(ctx); ok || err != nil {
		return held, err
	}
	if st := in.State(); st.Phase != durable.Whole {
		return heldByState(st, in.adopts)
	}
	if err := in.EnsureRunning(ctx); err != nil {
		return shard.Held{}, err
	}
	end, err := in.FinalPosition(ctx)
	if err != nil {
		return shard.Held{}, err
	}
	progress, _ := in.wal.ReadProgress() // zero without an archive
	return shard.Held{
		Position: end.Position,
		Whole:    true,
		Origin: shard.Origin{
			History: uint64(max(end.Epoch, in.State().ArchivedTimeline, progress.ArchivedTimeline)),
		},
		Candidacy: shard.Candidacy{LeadDelay: in.leadDelay(end)},
	}, nil
}
