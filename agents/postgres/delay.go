package postgres

import (
	"cmp"
	"context"
	"errors"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/shard"
)

// Delayed observers
//
// recovery_min_apply_delay alone would also delay the receipt of WAL: a server starts its WAL receiver only when it has
// replayed all local files. After each failover, restart or broken connection, it would receive nothing for as long as
// the delay. So a delayed server has no primary_conninfo. The agent runs pg_receivewal instead (see incoming.go).

// wantsDelay reports whether the copy should be delayed once it is whole.
func (in *instance) wantsDelay() bool {
	return in.isObserver() && in.cfg.ReplayDelay > 0 && in.latestCopy.Load().Upstream == ""
}

// startDelay delays a copy that streams. It first waits until the server has withdrawn its hot_standby_feedback:
// pg_receivewal sends none, so the slot would keep the primary from vacuuming.
func (s *standby) startDelay(ctx context.Context) error {
	queryCtx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	leader, err := s.leader.session.get(queryCtx)
	if err != nil {
		return err
	}
	var withdrawn bool
	if err := leader.QueryRow(queryCtx,
		"select xmin is null and catalog_xmin is null from pg_replication_slots where slot_name = $1", s.leader.slot(),
	).Scan(&withdrawn); err != nil || !withdrawn {
		return errors.Join(inProgress("turning hot_standby_feedback off"), err, s.local.reconfigure())
	}
	return errors.Join(inProgress("restarting"), s.local.setDelayed(ctx, true))
}

// setDelayed starts or ends the delay. It stops the server, which must not assume that it knows the files in pg_wal.
func (in *instance) setDelayed(ctx context.Context, delayed bool) error {
	if in.state.Load().Delayed == delayed {
		return nil
	}
	in.observed.update(func(o *observation) { o.streaming = false })
	if err := in.stop(ctx, "its replay delay starts or ends"); err != nil {
		return err
	}
	if err := in.wal.linkIncoming(); err != nil {
		return err
	}
	if err := os.RemoveAll(in.server.path("pg_wal", incomingDir)); err != nil {
		return err
	}
	return in.state.update(func(s *state) { s.Delayed, s.Attached = delayed, 0 })
}

// stepDelayed is the step of a delayed copy whose server runs. It returns when it has stopped receiving WAL.
func (s *standby) stepDelayed(ctx context.Context) error {
	s.local.observed.update(func(o *observation) { o.activity = "connecting" })
	if !s.local.wantsDelay() {
		return errors.Join(inProgress("restarting"), s.local.setDelayed(ctx, false))
	}
	if !s.endObserved { // if the leader is gone, a recovery needs the exact position
		if end, err := s.local.wal.receivedEnd(ctx); err == nil {
			s.endObserved = true
			s.local.observed.update(func(o *observation) { o.Held.Position = end.Position })
		}
	}
	if err := s.leader.inspect(ctx); err != nil {
		return err
	}
	if s.leader.source.SystemID != s.local.state.Load().SystemID {
		return s.leader.refuseOtherCluster(s.local.state.Load().SystemID)
	}
	end, err := s.local.wal.receivedEnd(ctx)
	if err != nil {
		return err
	}
	// The server may aim at an abandoned timeline even if it has no record of it.
	shared, target := end.Position, max(end.Epoch, s.local.wal.newestHistory())
	if s.leader.diverged(shared) {
		shared = s.leader.forkPoint(end.Epoch)
	}
	switch available := !s.leader.lacksWAL(ctx, shared.Offset-1); {
	case available && shared == end.Position && s.leader.forkOf(target) != 0:
		return s.streamDelayed(ctx, shared)
	case s.isPausedByHand(ctx):
		return errReplayPaused
	case available:
		return errors.Join(inProgress("restarting"), s.leaveBranch(ctx, shared, end.Position))
	}
	return s.rebuilder.clone(ctx, "the leader no longer has the WAL from "+formatLSN(shared.Offset))
}

func (s *standby) isPausedByHand(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	conn, err := s.session.get(ctx)
	if err != nil {
		return false
	}
	cause, _ := s.watcher.queryPause(ctx, conn) // no client can rescue data from a server that does not answer
	return cause == pausedByHand
}

// leaveBranch fetches the leader's WAL since the fork while the server is stopped. At its next start, the server then
// chooses the leader's timeline, and ignores its own WAL after the fork. Unlike a rewind, that keeps the data in the
// past. If the server has already replayed such WAL, the delay ends instead, and starts again after the rewind.
func (s *standby) leaveBranch(ctx context.Context, fork, end shard.Position) error {
	if err := s.local.stop(ctx, "it has WAL that the leader lacks"); err != nil {
		return err
	}
	replayed, err := s.local.wal.minRecoveryPoint(ctx)
	if err != nil {
		return err
	} else if s.leader.diverged(replayed) || end.Epoch > s.leader.source.Timeline {
		return s.local.setDelayed(ctx, false)
	}
	if err := errors.Join(s.rebuilder.setAside(fork.Offset, end), s.local.wal.resetIncoming(fork)); err != nil {
		return asRefusal(err)
	}
	s.local.log.Info("discarding WAL that was not replayed", "timeline", fork.Epoch, "from", formatLSN(fork.Offset))
	return s.runReceiver(ctx, "--endpos", formatLSN(s.leader.source.Flushed-1)) // it stops only beyond that LSN
}

// streamDelayed receives the WAL that follows a position in the leader's history.
func (s *standby) streamDelayed(ctx context.Context, at shard.Position) error {
	if err := s.local.wal.resetIncoming(at); err != nil {
		return err
	}
	defer s.local.observed.update(func(o *observation) { o.streaming = false })
	s.endObserved = false
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return cmp.Or(s.runReceiver(ctx), errors.New("pg_receivewal has exited")) })
	g.Go(func() error { return s.watchDelayed(ctx) })
	return errors.Join(g.Wait(), s.local.wal.linkIncoming())
}

func (s *standby) runReceiver(ctx context.Context, args ...string) error {
	conninfo := s.local.dialer.conninfo(s.copy.Leader.Endpoint, voterName(s.copy.Replica, s.copy.Epoch), s.local.dialer.toolPassfile())
	return s.leader.runTool(ctx, s.local.server, "pg_receivewal", append(args, "--directory", s.local.server.path("pg_wal", incomingDir),
		"--dbname", conninfo+toolTimeouts, "--no-password", "--slot", s.leader.slot(), "--synchronous", "--no-loop")...)
}

// watchDelayed follows a delayed server and its receiver, and does their upkeep. It returns when step has work to do.
func (s *standby) watchDelayed(ctx context.Context) error {
	for wait(ctx, tick) == nil {
		if !s.local.wantsDelay() || !s.local.server.running() || s.local.isHung() || s.local.dirs.dataIsGone() || s.local.promotedByHand() {
			return inProgress("restarting")
		}
		if err := s.local.wal.linkIncoming(); err != nil {
			return err
		}
		if s.observeDelayed(ctx) != nil { // the server may be starting, or may have replayed a lock on a catalog
			s.local.observed.update(func(o *observation) { o.streaming = false })
		} else if err := s.onStreaming(ctx); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// observeDelayed records the positions of a delayed copy. Only the leader knows how much pg_receivewal has flushed.
func (s *standby) observeDelayed(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	local, err := s.session.get(ctx)
	if err := errors.Join(err, s.leader.inspect(ctx)); err != nil {
		return err
	}
	replayed, replayErr := queryReplayed(ctx, local)
	senders, err := querySenders(ctx, s.leader.session.conn)
	if err := errors.Join(err, replayErr); err != nil {
		return err
	}
	sender := findSender(senders, voterName(s.copy.Replica, s.copy.Epoch))
	if !sender.Streaming || sender.Flushed == 0 {
		return inProgress("catching up")
	}
	s.local.observed.update(func(o *observation) {
		o.streaming = true
		o.healthyAt = time.Now()
		o.starts = 0
		o.lag = max(0, int64(s.leader.source.Flushed-replayed))
		o.Held.Position = shard.Position{Epoch: s.leader.source.Timeline, Offset: sender.Flushed}
		o.Held.Heard = shard.Position{Epoch: s.leader.source.Timeline, Offset: s.leader.source.Flushed}
	})
	return nil
}

// probeObserver lets a primary ask an observer how far it has replayed, which pg_receivewal does not report. If there
// is no answer, the previous one stays.
func (w *watcher) probeObserver(ctx context.Context, m shard.Member) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	conn, err := w.local.dialer.connectPeer(ctx, m.Endpoint)
	if err != nil {
		return
	}
	defer conn.Close(ctx)
	if lsn, err := queryReplayed(ctx, conn); err == nil {
		w.observerReplays.Store(m.Node, lsn)
	}
}

func queryReplayed(ctx context.Context, conn *pgx.Conn) (lsn uint64, err error) {
	err = conn.QueryRow(ctx, "select (pg_last_wal_replay_lsn() - '0/0')::int8").Scan(&lsn)
	return lsn, err
}
