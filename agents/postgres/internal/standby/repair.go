package standby

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/rebuild"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// repair observes a standby that does not stream from a leader that is ready, and does what next decides. It always
// returns an error, which says what the copy does or waits for.
func (s *task) repair(ctx context.Context) error {
	switch st := s.local.State(); {
	case !st.HasData() || st.Superseded || st.SystemID != s.leader.Source.SystemID: // this server will not stream
	case st.Attached != s.copy.Epoch && !st.Paused:
		// The new leader may need this standby for its first commit.
		s.local.Server().SignalAll(server.AnyTitle, syscall.SIGCONT)
	case st.Attached == s.copy.Epoch && (s.stuckSince.IsZero() || s.rebuilder.HasRebuiltSince(s.stuckSince)):
		s.stuckSince = time.Now()
	}
	f := facts{
		state:       s.local.State(),
		epoch:       s.copy.Epoch,
		leader:      s.leader.Source,
		foreign:     s.copy.Mode.Upstream != "",
		adoptable:   s.local.Adopts() && !s.local.State().HasData() && !disk.IsEmpty(s.local.Server().Data),
		restarted:   !s.local.StartedAt().Before(s.started),
		leaderLacks: map[uint64]bool{},
	}
	for { // ends, because next asks for no fact twice
		f.state.Paused = s.local.State().Paused
		f.stuckFor = time.Since(s.stuckSince)
		f.replayed = s.replayed
		f.replayIdle = time.Since(s.replayedAt)
		if err := s.act(ctx, next(f), &f); err != nil {
			return err
		}
	}
}

// act carries out a decision. It returns nil only if it has added to f.
func (s *task) act(ctx context.Context, d decision, f *facts) error {
	switch d.action {
	case readOwnWAL:
		end, err := s.localPosition(ctx)
		f.own = &ownWAL{err: err, end: end}
		if err == nil && f.leader.Diverged(end.Position) {
			f.own.fork = s.leader.ForkPoint(end.Epoch).Offset
		} else if err == nil && f.state.Attached == f.epoch { // listing pg_wal would slow down a failover
			f.own.newestHistory = s.local.WAL().NewestHistory()
		}
	case readRecoveryPoint:
		at, err := s.local.WAL().MinRecoveryPoint(ctx)
		f.recoveryPoint = &recoveryPoint{at: at, readable: err == nil}
	case askLeaderForWAL:
		f.leaderLacks[d.lsn] = s.leader.LacksWAL(ctx, d.lsn)
	case askRepository:
		f.mayFetch = new(s.rebuilder.MayUseRepository(ctx))
	case setAside:
		if err := s.rebuilder.PrepareRewind(ctx, f.own.fork, f.own.end.Position); err != nil {
			return err
		}
		f.isSetAside = true
		f.mustKeep = s.local.Data().Check(s.local.ProveReplaceable)
	case stream:
		err := s.local.Record(durable.Attached{Epoch: s.copy.Epoch})
		return errors.Join(rebuild.InProgress("connecting"), err)
	case wait:
		return d.err
	case logIn:
		s.leader.Session.Close() // forces a new login at the next step
		return fmt.Errorf("the WAL receiver does not connect: see %s", s.local.Server().LogFile)
	case restart:
		if f.state.Attached == f.epoch {
			s.stuckSince = time.Time{}
		}
		return errors.Join(rebuild.InProgress("restarting"), s.local.Stop(ctx, d.reason))
	case rewind:
		return s.rebuilder.Rewind(ctx, f.own.end.Position)
	case fetch:
		f.fetchErr = s.rebuilder.FetchAhead(ctx, d.lsn)
		if ctx.Err() != nil || s.leader.Session.Conn.IsClosed() {
			return errors.Join(f.fetchErr, rebuild.InProgress("connecting"))
		} else if f.fetchErr == nil {
			return rebuild.InProgress("replaying WAL from the archive")
		}
	case clone:
		if f.own != nil && f.own.err == nil && !f.leader.Diverged(f.own.end.Position) && s.local.Server().Running() {
			s.local.LabelRedundant()
		}
		return s.rebuilder.Clone(ctx, d.reason)
	case freeze:
		_, err := s.rebuilder.Freeze(ctx)
		return cmp.Or(err, local.ErrPaused)
	case adopt:
		return s.rebuilder.AdoptStandby(ctx)
	case refuse:
		return s.leader.RefuseOtherCluster(f.state.SystemID)
	default:
		return fmt.Errorf("unknown action %q", d.action)
	}
	return nil
}

// localPosition returns the end of the standby's WAL. If the WAL has diverged, it fails until the server has replayed
// all local files: pg_rewind undoes only what the server is known to have replayed.
func (s *task) localPosition(ctx context.Context) (wal.End, error) {
	if s.local.State().Phase != durable.Whole { // its files may have gaps
		ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
		defer cancel()
		return s.local.Dialer().QueryEnd(ctx)
	}
	end, err := s.local.FinalPosition(ctx)
	if err != nil || end.NoSession == nil || !s.leader.Source.Diverged(end.Position) {
		return end, err
	}
	s.replayed = end.Replayed
	if end.Replayed >= end.Offset {
		return end, nil
	}
	before := s.local.Server().StartupProcess()
	if err := tasks.Wait(ctx, tasks.Tick); err != nil {
		return end, err
	}
	if now := s.local.Server().StartupProcess(); now.PID == 0 || now.IsActive() || now.Work != before.Work {
		return end, rebuild.InProgress("replaying its local WAL")
	}
	return end, errors.Join(rebuild.InProgress("restarting"),
		s.local.Stop(ctx, "only a shutdown records how far it has replayed"))
}

// replaceSuperseded replaces data from before a recovery by a clone. The copy stays whole until the clone is complete,
// so that another recovery can use it if the leader is lost meanwhile.
func (s *task) replaceSuperseded(ctx context.Context) error {
	if s.local.Server().Running() {
		if err := s.local.Stop(ctx, supersededReason); err != nil {
			return err
		}
	}
	if err := s.leader.Inspect(ctx); err != nil {
		return err
	}
	return s.repair(ctx)
}
