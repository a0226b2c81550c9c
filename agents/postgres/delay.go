package postgres

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/shard"
)

// Delayed observers
//
// recovery_min_apply_delay alone would also delay the receipt of WAL: a server starts its WAL receiver only when it has
// replayed all local files. After each failover, restart or broken connection, it would receive nothing for as long as
// the delay. So a delayed server has no primary_conninfo. The agent receives the WAL and writes it to pg_wal, where the
// server finds it.

// wantsDelay reports whether the copy should be delayed once it is whole.
func (s *standby) wantsDelay() bool {
	return s.isObserver() && s.agent.cfg.ReplayDelay > 0 && s.copy.Upstream == ""
}

// setDelayed starts or ends the delay. It stops the server, which must not assume that it knows the files in pg_wal.
func (in *instance) setDelayed(ctx context.Context, delayed bool) error {
	if in.state.Load().Delayed == delayed {
		return nil
	}
	in.updateObserved(func(o *observation) { o.streaming = false })
	if err := in.stop(ctx, "its replay delay starts or ends"); err != nil {
		return err
	}
	return in.update(func(s *state) { s.Delayed, s.Attached = delayed, 0 })
}

// stepDelayed is the step of a delayed copy whose server runs. It returns when it has stopped receiving a timeline.
func (s *standby) stepDelayed(ctx context.Context) error {
	s.updateObserved(func(o *observation) { o.activity = "connecting" })
	if !s.wantsDelay() {
		return errors.Join(inProgress("restarting"), s.setDelayed(ctx, false))
	}
	if s.lastObserved().Held.Position.Offset == 0 { // a recovery needs the position, also after a restart of the agent
		if end, err := s.server.readEnd(ctx); err == nil {
			s.updateObserved(func(o *observation) { o.Held.Position = end.Position })
		}
	}
	if err := s.inspectSource(ctx); err != nil {
		return err
	}
	if s.source.SystemID != s.state.Load().SystemID {
		return s.refuseOtherCluster(s.state.Load().SystemID)
	}
	end, err := s.server.readEnd(ctx)
	if err != nil {
		return err
	}
	// The server may aim at an abandoned timeline even if it has no record of it.
	at, target := end.Position, max(end.Epoch, s.server.newestHistory())
	diverged := s.diverged(at) || s.forkOf(target) == 0
	switch {
	case !diverged && !s.leaderLacks(ctx, at.Offset):
		return s.streamDelayed(ctx, at)
	case s.isPausedByHand(ctx):
		return errReplayPaused
	case diverged:
		return errors.Join(inProgress("restarting"), s.discardDiverged(ctx, at))
	}
	return s.clone(ctx, "the leader no longer has the WAL from "+formatLSN(at.Offset))
}

func (s *standby) isPausedByHand(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	conn, err := s.local.get(ctx)
	if err != nil {
		return false
	}
	cause, _ := s.queryPause(ctx, conn) // nobody is rescuing data from a server that does not answer
	return cause == pausedByHand
}

// discardDiverged deletes the WAL that the leader lacks. Unlike a rewind, that keeps the data in the past. If the
// server has already replayed such WAL, the delay ends instead, and starts again after the rewind.
func (s *standby) discardDiverged(ctx context.Context, at shard.Position) error {
	if err := s.stop(ctx, "it has WAL that the leader lacks"); err != nil {
		return err
	}
	replayed, err := s.server.minRecoveryPoint(ctx)
	if err != nil {
		return err
	} else if s.diverged(replayed) || at.Epoch > s.source.Timeline {
		return s.setDelayed(ctx, false)
	}
	fork := s.forkPoint(at.Epoch)
	if err := s.setAside(fork.Offset, at); err != nil {
		return refusal{err}
	}
	s.log.Info("discarding WAL that was not replayed", "timeline", fork.Epoch, "from", formatLSN(fork.Offset))
	return s.server.truncateWAL(fork, s.source.SegmentBytes)
}

// streamDelayed receives the WAL that follows a position in the leader's history, up to the end of a timeline.
func (s *standby) streamDelayed(ctx context.Context, at shard.Position) error {
	w := &walWriter{server: s.server, segmentBytes: s.source.SegmentBytes, end: at}
	defer w.close()
	for w.end.Offset == s.forkOf(w.end.Epoch) {
		if err := s.beginNextTimeline(ctx, w); err != nil {
			return err
		}
	}
	conn, err := s.connectPeer(ctx, s.copy.Leader.Endpoint,
		"replication=true", "application_name="+voterName(s.copy.Replica, s.copy.Epoch))
	if err != nil {
		return err
	}
	defer conn.Close(context.WithoutCancel(ctx))
	stream, err := startStream(ctx, conn.PgConn(),
		fmt.Sprintf("SLOT %s %s TIMELINE %d", slotName(s.copy.Replica), formatLSN(w.end.Offset), w.end.Epoch))
	if err != nil {
		return err
	}
	defer s.updateObserved(func(o *observation) { o.streaming = false })
	var replayed atomic.Uint64
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return s.receiveWAL(ctx, stream, w, &replayed) })
	g.Go(func() error { return s.watchDelayed(ctx, &replayed) })
	if err := g.Wait(); !errors.Is(err, io.EOF) {
		return err
	}
	return inProgress("switching to the next timeline")
}

// beginNextTimeline moves w to the next timeline in the leader's history. It also fetches the history files of the
// numbers in between, because the server stops searching at the first one that is missing.
func (s *standby) beginNextTimeline(ctx context.Context, w *walWriter) error {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	next := w.end.Epoch + 1
	for s.forkOf(next) == 0 {
		next++
	}
	for timeline := next; timeline > w.end.Epoch; timeline-- {
		var history string
		if err := s.leader.conn.QueryRow(ctx, "select pg_read_file('pg_wal/' || $1)",
			historyName(timeline)).Scan(&history); err != nil {
			return err
		}
		if _, err := writeFile(s.server.path("pg_wal", historyName(timeline)), history); err != nil {
			return err
		}
	}
	return w.beginTimeline(next)
}

// receiveWAL writes a stream to w until either fails.
func (in *instance) receiveWAL(ctx context.Context, stream *walStream, w *walWriter, replayed *atomic.Uint64) error {
	if err := stream.clearFeedback(); err != nil {
		return err
	}
	for syncedAt := time.Now(); time.Since(stream.heardAt) < receiveTimeout; {
		wal, err := stream.receive(ctx)
		if err == nil {
			err = w.write(wal)
		}
		if err == nil && stream.hasBuffered() && time.Since(syncedAt) < tick {
			continue
		}
		if err := errors.Join(err, w.sync()); err != nil {
			return err
		}
		syncedAt = time.Now()
		in.updateObserved(func(o *observation) {
			o.Held.Position = w.end
			o.Held.Heard = shard.Position{Epoch: w.end.Epoch, Offset: max(stream.serverEnd, w.end.Offset)}
		})
		if err := stream.acknowledge(w.end.Offset, replayed.Load()); err != nil {
			return err
		}
	}
	return fmt.Errorf("the leader has sent nothing for %s", receiveTimeout)
}

// watchDelayed follows the replay of a delayed server, and does its upkeep. It returns when step has work to do.
func (s *standby) watchDelayed(ctx context.Context, replayed *atomic.Uint64) error {
	for wait(ctx, tick) == nil {
		if !s.wantsDelay() || !s.server.running() || s.isHung() || s.dataIsGone() || s.promotedByHand() {
			return inProgress("restarting")
		}
		lsn, err := s.queryReplayed(ctx)
		if err != nil { // the server may be starting, or may have replayed a lock on a catalog
			s.updateObserved(func(o *observation) { o.streaming = false })
			continue
		}
		replayed.Store(lsn)
		s.updateObserved(func(o *observation) {
			o.streaming, o.healthyAt, o.starts = true, time.Now(), 0
			o.lag = max(0, int64(o.Held.Heard.Offset-lsn))
		})
		if err := s.onStreaming(ctx); err != nil {
			return err
		}
	}
	return ctx.Err()
}

func (s *standby) queryReplayed(ctx context.Context) (lsn uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	conn, err := s.local.get(ctx)
	if err == nil {
		err = conn.QueryRow(ctx, "select (pg_last_wal_replay_lsn() - '0/0')::int8").Scan(&lsn)
	}
	return lsn, err
}
