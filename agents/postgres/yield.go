package postgres

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
)

// prepareYield runs while the primary still serves. It checks the successor, writes a checkpoint, and waits for the
// successor to replay it, so that the shutdown and the promotion will be short.
func (p *primary) prepareYield(ctx context.Context, to shard.Member) error {
	successor, err := p.local.dialer.connectPeer(ctx, to.Endpoint)
	if err != nil {
		return err
	}
	defer successor.Close(ctx)
	if err := checkSuccessor(ctx, successor, to, p.term.epoch); err != nil {
		return err
	}
	login, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	conn, err := p.local.dialer.awaitSession(login)
	if err != nil {
		return p.prepareWithoutSession(ctx, to, err)
	}
	defer conn.Close(ctx)
	senders, err := querySenders(ctx, conn)
	if err != nil {
		return err
	} else if !findSender(senders, voterName(to.Replica, p.term.epoch)).Streaming {
		return fmt.Errorf("the standby at %s does not stream", to.Endpoint)
	}
	p.local.server.signalAll("checkpointer", syscall.SIGCONT) // if it is stopped, the checkpoint would never end
	archived, cancel := context.WithTimeout(ctx, archiveWait)
	defer cancel()
	_ = poll(archived, func() (bool, error) {
		return !p.local.wal.archiving() || p.archive.archiverFailure() != "", nil
	})
	return repeatUntilQuick(ctx, func() error { return p.replicateCheckpoint(ctx, conn, to) })
}

// prepareWithoutSession lets a hand-over proceed although the primary grants no session, which may be the very reason
// for the hand-over. The shutdown needs no session, but it does need the disk.
func (p *primary) prepareWithoutSession(ctx context.Context, to shard.Member, loginErr error) error {
	if ctx.Err() != nil || errors.Is(loginErr, errNotRunning) {
		return loginErr
	} else if stall := p.local.disks.stall(); stall.waited > 0 {
		return hungDiskError{dir: stall.dir}
	}
	p.local.log.Warn("skipping the checkpoint before a hand-over", "reason", loginErr)
	p.successorPID = findSender(p.senders.load(), voterName(to.Replica, p.term.epoch)).PID
	if !senderTitle.MatchString(readProcess(p.successorPID).title) { // the monitor may have lost its session too
		p.successorPID = 0
	}
	return nil
}

// replicateCheckpoint writes a checkpoint, and waits until the successor has replayed it.
func (p *primary) replicateCheckpoint(ctx context.Context, conn *pgx.Conn, to shard.Member) error {
	if _, err := conn.Exec(ctx, "checkpoint"); err != nil {
		return err
	}
	var lsn uint64
	if err := conn.QueryRow(ctx, "select "+sqlFlushed).Scan(&lsn); err != nil {
		return err
	}
	return poll(ctx, func() (bool, error) {
		senders, err := querySenders(ctx, conn)
		s := findSender(senders, voterName(to.Replica, p.term.epoch))
		p.successorPID = s.PID
		if err == nil && !s.Streaming {
			err = fmt.Errorf("the standby at %s does not stream", to.Endpoint)
		}
		return s.Replayed >= lsn, err
	})
}

// checkSuccessor repeats those checks for a takeover that need no access to the successor's machine. The successor's
// own agent takes a second to report an obstacle, and a node before version 0.3 does not pass the report on. The checks
// run before the expensive checkpoint, because Cairn retries a failed hand-over.
func checkSuccessor(ctx context.Context, successor *pgx.Conn, to shard.Member, e shard.Epoch) error {
	var streams, paused bool
	err := successor.QueryRow(ctx, `
		select exists (select from pg_stat_wal_receiver where status = 'streaming' and strpos(conninfo, $1) > 0),
		       pg_is_wal_replay_paused()`, "application_name="+voterName(to.Replica, e)).Scan(&streams, &paused)
	if err == nil && !streams {
		return fmt.Errorf("the standby at %s does not stream", to.Endpoint)
	} else if paused {
		err = errReplayPaused
	}
	if err == nil {
		err = checkConfigFiles(ctx, successor)
	}
	if problem, _ := checkRules(ctx, successor); err == nil && problem != "" { // a failed query is no obstacle
		err = errors.New(problem)
	}
	if err != nil {
		return fmt.Errorf("the standby at %s cannot take over: %w", to.Endpoint, err)
	}
	return nil
}

// yield shuts the primary down, and returns when `to` has replayed its last record. The former primary can then follow
// without a rewind.
func (p *primary) yield(ctx context.Context, to shard.Member) (shard.Position, error) {
	p.local.calls.stopTask()
	p.local.self.stop()
	p.local.log.Info("handing over", "to", to.Endpoint)
	at, err := p.shutDown(ctx, to)
	if err == nil && p.local.server.running() && p.local.wal.archiving() {
		// Let the archiver finish, but not for long if the successor can archive the rest: its commits may need this
		// copy. The server writes no WAL any more.
		pid, limit := p.local.server.readPIDFile().pid, stopTimeout
		if p.local.repository() != nil {
			limit = lastArchiveWait
		}
		time.AfterFunc(limit, func() {
			if p.local.server.readPIDFile().pid == pid {
				p.local.server.signal(syscall.SIGQUIT)
			}
		})
	} else {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), queryTimeout)
		defer cancel()
		if err = errors.Join(err, p.local.killPrimary(ctx)); err != nil { // the server may still wait for other standbys
			return at, err
		}
	}
	p.local.expectRestart()
	return at, p.local.state.update(func(s *state) { s.Primary, s.Unverified = false, false })
}

func (p *primary) shutDown(ctx context.Context, to shard.Member) (at shard.Position, err error) {
	server := p.local.server
	server.signal(syscall.SIGINT)
	server.signalAll(anyTitle, syscall.SIGCONT) // the watchdog may have frozen it
	successor, err := p.local.dialer.connectPeer(ctx, to.Endpoint)
	if err != nil {
		return at, err
	}
	defer successor.Close(ctx)
	var control map[string]string
	for done := false; !done; {
		server.awaitExit(ctx, shutdownGrace)
		exited := !server.running()
		if control, err = server.controlData(ctx); err != nil {
			return at, fmt.Errorf("the shutdown has not completed: %w", err)
		}
		done = control["Database cluster state"] == "shut down"
		if exited && !done {
			return at, server.exitError(crash)
		}
		// Terminate all WAL senders except the successor's, because a receiver that does not read delays the shutdown.
		if p.successorPID != 0 {
			server.signalAll("walsender", syscall.SIGTERM, p.successorPID)
		}
	}
	at.Epoch = p.local.status().Held.Position.Epoch
	err = poll(ctx, func() (bool, error) {
		at.Offset, err = queryReplayed(ctx, successor)
		return at.Offset > parseLSN(control["Latest checkpoint location"]), err
	})
	return at, err
}
