package postgres

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/cairndb/cairn/shard"
)

// fence refuses all epochs below e, and returns what the copy holds.
func (in *instance) fence(ctx context.Context, e shard.Epoch) (shard.Held, error) {
	if in.calls.taskRuns(e) { // a late call must not stop the task that already runs at this epoch
		return shard.Held{}, fmt.Errorf("epoch %d has a leader already", e)
	}
	if err := in.accept(ctx, e); err != nil {
		return shard.Held{}, err
	}
	held, err := in.held(ctx)
	if err == nil {
		in.observed.update(func(o *observation) {
			held.Heard = o.Held.Heard
			o.Failure = ""
			o.Held.Position = held.Position
		})
	}
	return held, err
}

// accept ends the replication of earlier epochs, in both directions, and then records the epoch.
func (in *instance) accept(ctx context.Context, e shard.Epoch) error {
	term := in.leadership.Load()
	in.calls.stopTask()
	in.shutDownFenced(ctx, term)
	if err := in.killPrimary(ctx); err != nil {
		return err
	}
	if err := in.checkData(ctx); err != nil {
		return err
	}
	if st := in.state.Load(); st.hasData() && st.Attached != e {
		if err := in.disconnect(ctx); err != nil {
			return err
		}
	}
	return in.state.update(func(s *state) {
		s.Superseded = s.Superseded || s.hasData() && e.Recoveries() > s.Epoch.Recoveries()
		s.Epoch = e
	})
}

// disconnect stops a standby's WAL receiver, and keeps it from reconnecting. Configuring the zero role clears the
// receiver's password file, which takes effect without a reload (see writePassfile).
func (in *instance) disconnect(ctx context.Context) error {
	if err := in.configure(role{}); err != nil {
		return err
	}
	err := poll(ctx, func() (bool, error) {
		gone := in.server.signalAll("walreceiver", syscall.SIGTERM) == 0
		if !gone {
			in.server.signalAll("walreceiver", syscall.SIGCONT) // a suspended process cannot handle SIGTERM
		}
		return gone, nil
	})
	if err != nil {
		return fmt.Errorf("stop the WAL receiver: %w", err)
	}
	return nil
}

// shutDownFenced tries a fast shutdown of a primary that has lost its role, if the module keeps its clients out. The
// clients then get a proper error, and the server needs no crash recovery. term may be nil. The caller kills any remaining
// processes.
//
// A commit that waits for standbys never ends by itself, and the next leader may need this copy. So the sessions get
// only sessionsExitTimeout, and the last checkpoint only fencedStopTimeout.
func (in *instance) shutDownFenced(ctx context.Context, term *leadership) {
	if term == nil || !term.hasModule.Load() || term.hasLease() || !in.server.running() || in.state.Load().Paused {
		return // the shutdown checkpoint would make a rewind necessary, and a paused shard refuses rewinds
	}
	if in.configure(role{keepsWAL: true}) != nil {
		return
	}
	limit := fencedStopTimeout
	if deadline, ok := ctx.Deadline(); ok { // leave most of the time for the caller's remaining steps
		limit = min(limit, time.Until(deadline)/4)
	}
	in.log.Info("shutting down the primary", "reason", "its epoch has ended")
	in.killed = true
	in.server.signal(syscall.SIGINT)
	start := time.Now()
	_ = poll(ctx, func() (bool, error) { // after an error, the server is killed
		in.server.signalAll("walsender", syscall.SIGTERM) // they would wait for standbys that follow another primary
		stuck := time.Since(start) > sessionsExitTimeout &&
			slices.ContainsFunc(in.server.readProcesses(), process.isSession)
		return !in.server.running() || stuck || time.Since(start) > limit, nil
	})
}

// killPrimary kills the server if it may be a primary. A shutdown would wait for sessions and standbys.
func (in *instance) killPrimary(ctx context.Context) error {
	in.self.stop()
	switch st := in.state.Load(); {
	case !st.Primary:
		return nil
	case st.Paused && !exists(in.server.path("postmaster.pid")) && exists(in.server.path("standby.signal")):
		// An operator has stopped the server. Any processes belong to the operator's restart, which comes up as a
		// standby, so do not kill them.
		return in.state.update(func(s *state) { s.Primary = false })
	}
	if in.server.running() {
		in.log.Info("killing the primary", "reason", "its epoch has ended")
		in.killed = true
	}
	if err := in.server.kill(ctx); err != nil {
		return err
	}
	in.lastStart = time.Time{}
	if in.server.systemID() == in.state.Load().SystemID {
		if err := in.server.markStandby(); err != nil {
			return err
		}
	}
	return in.state.update(func(s *state) { s.Primary = false })
}

// killPostmaster kills the server's first process without any access to the disk.
func (in *instance) killPostmaster(p *os.Process) { in.killed = p.Kill() == nil }

// markStandby creates standby.signal, so that the server next starts as a standby. PostgreSQL reads the file only at a
// start, so lead also marks a running primary: after a crash or a restart by hand, that server does not accept writes.
func (s server) markStandby() error {
	_, err := writeFile(s.path("standby.signal"), "")
	return err
}

// held returns the position of a fenced copy, and whether the copy is fit to lead.
func (in *instance) held(ctx context.Context) (shard.Held, error) {
	switch st := in.state.Load(); st.Phase {
	case absent, empty:
		if held, ok, err := in.foreignPrimary(ctx); ok || err != nil {
			return held, err
		}
		// An empty copy has everything up to the zero position, so it may become the first leader and run initdb,
		// unless there is data to adopt.
		return shard.Held{
			Missing:      st.Phase == absent,
			CannotCreate: in.adopts,
			Whole:        st.Phase == empty && !in.adopts,
		}, nil
	case lost:
		return shard.Held{}, errors.New("the copy has lost its data, and has not reached a leader since")
	case partial, recovering:
		return shard.Held{Position: st.Floor, History: uint64(st.Floor.Epoch)}, nil
	}
	if err := in.ensureRunning(ctx); err != nil {
		return shard.Held{}, err
	}
	end, err := in.finalPosition(ctx)
	if err != nil {
		return shard.Held{}, err
	}
	progress, _ := in.wal.readProgress() // zero without an archive
	return shard.Held{
		Position:  end.Position,
		Whole:     true,
		History:   uint64(max(end.Epoch, in.state.Load().ArchivedTimeline, progress.ArchivedTimeline)),
		LeadDelay: in.leadDelay(end),
	}, nil
}
