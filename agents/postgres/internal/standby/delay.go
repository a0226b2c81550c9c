package standby

import (
	"cmp"
	"context"
	"errors"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/agents/postgres/internal/checks"
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/rebuild"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Delayed observers
//
// recovery_min_apply_delay alone would also delay the receipt of WAL: a server starts its WAL receiver only when it has
// replayed all local files. After each failover, restart or broken connection, it would receive nothing for as long as
// the delay. So a delayed server has no primary_conninfo. The agent runs pg_receivewal instead (see wal/incoming.go).

// startDelay delays a copy that streams. It first waits until the server has withdrawn its hot_standby_feedback:
// pg_receivewal sends none, so the slot would keep the primary from vacuuming.
func (s *task) startDelay(ctx context.Context) error {
	queryCtx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	leader, err := s.leader.Session.Get(queryCtx)
	if err != nil {
		return err
	}
	var withdrawn bool
	if err := leader.QueryRow(queryCtx,
		"select xmin is null and catalog_xmin is null from pg_replication_slots where slot_name = $1", s.leader.Slot(),
	).Scan(&withdrawn); err != nil || !withdrawn {
		return errors.Join(rebuild.InProgress("turning hot_standby_feedback off"), err, s.local.Reconfigure())
	}
	return errors.Join(rebuild.InProgress("restarting"), s.local.SetDelayed(ctx, true))
}

// stepDelayed is the step of a delayed copy whose server runs. It returns when it has stopped receiving WAL.
func (s *task) stepDelayed(ctx context.Context) error {
	s.local.SetActivity("connecting")
	if !s.local.WantsDelay() {
		return errors.Join(rebuild.InProgress("restarting"), s.local.SetDelayed(ctx, false))
	}
	if !s.endObserved { // if the leader is gone, a recovery needs the exact position
		if end, err := s.local.WAL().ReceivedEnd(ctx); err == nil {
			s.endObserved = true
			s.local.Observe(func(o *local.Observation) { o.Held.Position = end.Position })
		}
	}
	if err := s.leader.Inspect(ctx); err != nil {
		return err
	}
	if s.leader.Source.SystemID != s.local.State().SystemID {
		return s.leader.RefuseOtherCluster(s.local.State().SystemID)
	}
	end, err := s.local.WAL().ReceivedEnd(ctx)
	if err != nil {
		return err
	}
	// The server may aim at an abandoned timeline even if it has no record of it.
	shared, target := end.Position, max(end.Epoch, s.local.WAL().NewestHistory())
	if s.leader.Source.Diverged(shared) {
		shared = s.leader.ForkPoint(end.Epoch)
	}
	switch available := !s.leader.LacksWAL(ctx, shared.Offset-1); {
	case available && shared == end.Position && s.leader.Source.ForkOf(target) != 0:
		return s.streamDelayed(ctx, shared)
	case s.isPausedByHand(ctx):
		return checks.ErrReplayPaused
	case available:
		return errors.Join(rebuild.InProgress("restarting"), s.leaveBranch(ctx, shared, end.Position))
	}
	return s.rebuilder.Clone(ctx, "the leader no longer has the WAL from "+wal.FormatLSN(shared.Offset))
}

func (s *task) isPausedByHand(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	conn, err := s.session.Get(ctx)
	if err != nil {
		return false
	}
	cause, _ := s.watcher.QueryPause(ctx, conn) // no client can rescue data from a server that does not answer
	return cause == checks.PausedByHand
}

// leaveBranch fetches the leader's WAL since the fork while the server is stopped. At its next start, the server then
// chooses the leader's timeline, and ignores its own WAL after the fork. Unlike a rewind, that keeps the data in the
// past. If the server has already replayed such WAL, the delay ends instead, and starts again after the rewind.
func (s *task) leaveBranch(ctx context.Context, fork, end shard.Position) error {
	if err := s.local.Stop(ctx, "it has WAL that the leader lacks"); err != nil {
		return err
	}
	replayed, err := s.local.WAL().MinRecoveryPoint(ctx)
	if err != nil {
		return err
	} else if s.leader.Source.Diverged(replayed) || end.Epoch > s.leader.Source.Timeline {
		return s.local.SetDelayed(ctx, false)
	}
	if err := s.rebuilder.SetAside(fork.Offset, end); err != nil {
		return tasks.AsRefusal(err)
	}
	if err := s.local.WAL().ResetIncoming(fork); err != nil {
		return tasks.AsRefusal(err)
	}
	s.local.Log().Info("discarding WAL that was not replayed",
		"timeline", fork.Epoch, "from", wal.FormatLSN(fork.Offset))
	return s.runReceiver(ctx, "--endpos", wal.FormatLSN(s.leader.Source.Flushed-1)) // it stops only beyond that LSN
}

// streamDelayed receives the WAL that follows a position in the leader's history.
func (s *task) streamDelayed(ctx context.Context, at shard.Position) error {
	if err := s.local.WAL().ResetIncoming(at); err != nil {
		return err
	}
	defer s.local.MarkNotStreaming()
	s.local.LabelRedundant()
	s.endObserved = false
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return cmp.Or(s.runReceiver(ctx), errors.New("pg_receivewal has exited")) })
	g.Go(func() error { return s.watchDelayed(ctx) })
	return errors.Join(g.Wait(), s.local.WAL().LinkIncoming())
}

func (s *task) runReceiver(ctx context.Context, args ...string) error {
	conninfo := s.local.Dialer().ToolConninfo(s.copy.Leader.Endpoint, conf.WholeName(s.copy, s.copy.Replica))
	args = append(args, "--directory", s.local.Server().Path("pg_wal", wal.IncomingDir), "--slot", s.leader.Slot(),
		"--dbname", conninfo+rebuild.ToolTimeouts, "--no-password", "--synchronous", "--no-loop")
	return s.leader.RunTool(ctx, s.local.Server(), "pg_receivewal", args...)
}

// watchDelayed follows a delayed server and its receiver, and does their upkeep. It returns when step has work to do.
func (s *task) watchDelayed(ctx context.Context) error {
	for tasks.Wait(ctx, tasks.Tick) == nil {
		if !s.local.WantsDelay() || !s.local.Server().Running() || s.local.IsHung() || s.local.Dirs().DataIsGone() ||
			s.local.PromotedByHand() {
			return rebuild.InProgress("restarting")
		}
		if err := s.local.WAL().LinkIncoming(); err != nil {
			return err
		}
		if s.observeDelayed(ctx) != nil { // the server may be starting, or may have replayed a lock on a catalog
			s.local.MarkNotStreaming()
		} else if err := s.onStreaming(ctx); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// observeDelayed records the positions of a delayed copy. Only the leader knows how much pg_receivewal has flushed.
func (s *task) observeDelayed(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	own, err := s.session.Get(ctx)
	if err := errors.Join(err, s.leader.Inspect(ctx)); err != nil {
		return err
	}
	replayed, replayErr := session.QueryReplayed(ctx, own)
	senders, err := session.QuerySenders(ctx, s.leader.Session.Conn)
	if err := errors.Join(err, replayErr); err != nil {
		return err
	}
	sender := session.FindVoter(senders, s.copy, s.copy.Replica)
	if !sender.Streaming || sender.Flushed == 0 {
		return rebuild.InProgress("catching up")
	}
	s.local.Observe(func(o *local.Observation) {
		o.Streaming = true
		o.HealthyAt = time.Now()
		o.Starts = 0
		o.Lag = max(0, int64(s.leader.Source.Flushed-replayed))
		o.Held.Position = shard.Position{Epoch: s.leader.Source.Timeline, Offset: sender.Flushed}
		o.Held.Async.Heard = shard.Position{Epoch: s.leader.Source.Timeline, Offset: s.leader.Source.Flushed}
	})
	return nil
}
