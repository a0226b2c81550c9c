package primary

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/checks"
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// PrepareYield runs while the primary still serves. It checks the successor, writes a checkpoint, and waits for the
// successor to replay it, so that the shutdown and the promotion will be short.
func (p *Task) PrepareYield(ctx context.Context, to shard.Member) error {
	successor, err := p.local.Dialer().ConnectPeer(ctx, to.Endpoint)
	if err != nil {
		return err
	}
	defer successor.Close(ctx)
	if err := checkSuccessor(ctx, successor, to, p.term.Epoch); err != nil {
		return err
	}
	login, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	conn, err := p.local.Dialer().AwaitSession(login)
	if err != nil {
		return p.prepareWithoutSession(ctx, to, err)
	}
	defer conn.Close(ctx)
	senders, err := session.QuerySenders(ctx, conn)
	if err != nil {
		return err
	}
	sender := session.FindVoter(senders, *p.term.Members.Load(), to.Replica)
	if !sender.Streaming {
		return fmt.Errorf("the standby at %s does not stream", to.Endpoint)
	}
	p.local.Server().SignalAll("checkpointer", syscall.SIGCONT) // if it is stopped, the checkpoint would never end
	// On a full disk, the checkpoint would fail, or crash the server while it still has clients.
	if p.isDiskFull() {
		p.local.Log().Warn("skipping the checkpoint before a hand-over", "reason", "the disk is full")
		p.successorPID = sender.PID
		return nil
	}
	archived, cancel := context.WithTimeout(ctx, archiveWait)
	defer cancel()
	_ = tasks.Poll(archived, func() (bool, error) {
		return !p.local.WAL().Archiving() || p.archive.ArchiverFailure() != "", nil
	})
	defer p.local.Observe(func(o *local.Observation) { o.Preparation = shard.Condition{} })
	progress := &preparation{task: p}
	return tasks.RunWatched(ctx, tasks.UpkeepInterval, progress.report, func(ctx context.Context) error {
		return repeatUntilQuick(func() error { return p.replicateCheckpoint(ctx, conn, to, &progress.replayed) })
	})
}

// preparation measures the checkpoints before a hand-over, and their replay, so that Cairn waits while they advance.
type preparation struct {
	task     *Task
	replayed atomic.Uint64 // by the successor, while the primary waits for it; 0 during a checkpoint

	checkpointer   server.Effort // at the previous report
	replayedBefore uint64
	ticks          int64 // in which either has advanced
}

// report never fails.
func (r *preparation) report() error {
	effort, replayed := r.task.local.Server().CheckpointerEffort(), r.replayed.Load()
	// Afterwards the checkpointer continues with its regular work, which must not excuse a successor that is stuck.
	if replayed == 0 && effort.StepsSince(r.checkpointer) > 0 || replayed > r.replayedBefore {
		r.ticks++
	}
	r.checkpointer, r.replayedBefore = effort, replayed
	const text = "the primary writes a checkpoint for a hand-over"
	work := shard.Condition{Kind: "handing-over", Text: text, Done: r.ticks}
	r.task.local.Observe(func(o *local.Observation) { o.Preparation = work })
	return nil
}

// prepareWithoutSession lets a hand-over proceed although the primary grants no session, which may be the very reason
// for the hand-over. The shutdown needs no session, but it does need the disk.
func (p *Task) prepareWithoutSession(ctx context.Context, to shard.Member, loginErr error) error {
	if ctx.Err() != nil || errors.Is(loginErr, server.ErrNotRunning) {
		return loginErr
	} else if stall := p.local.Disks().Stall(); stall.Waited > 0 {
		return disk.HungError{Dir: stall.Dir}
	}
	p.local.Log().Warn("skipping the checkpoint before a hand-over", "reason", loginErr)
	p.successorPID = session.FindVoter(p.senders.Load(), *p.term.Members.Load(), to.Replica).PID
	// The monitor may have lost its session too.
	if !server.SenderTitle.MatchString(server.ReadProcess(p.successorPID).Title) {
		p.successorPID = 0
	}
	return nil
}

// replicateCheckpoint writes a checkpoint, and waits until the successor has replayed it. It stores the
// progress of that wait in replayed.
func (p *Task) replicateCheckpoint(
	ctx context.Context, conn *pgx.Conn, to shard.Member, replayed *atomic.Uint64,
) error {
	replayed.Store(0)
	if _, err := conn.Exec(ctx, "checkpoint"); err != nil {
		return err
	}
	var lsn uint64
	if err := conn.QueryRow(ctx, "select "+session.SQLFlushed).Scan(&lsn); err != nil {
		return err
	}
	return tasks.Poll(ctx, func() (bool, error) {
		senders, err := session.QuerySenders(ctx, conn)
		s := session.FindVoter(senders, *p.term.Members.Load(), to.Replica)
		p.successorPID = s.PID
		replayed.Store(s.Replayed)
		if err == nil && !s.Streaming {
			err = fmt.Errorf("the standby at %s does not stream", to.Endpoint)
		}
		return s.Replayed >= lsn, err
	})
}

// checkSuccessor repeats those checks for a takeover that need no access to the successor's machine. The successor's
// own agent takes a second to report an obstacle. The checks run before the expensive checkpoint, because Cairn
// retries a failed hand-over.
func checkSuccessor(ctx context.Context, successor *pgx.Conn, to shard.Member, e shard.Epoch) error {
	var streams, paused bool
	err := successor.QueryRow(ctx, `
		select exists (select from pg_stat_wal_receiver where status = 'streaming' and strpos(conninfo, $1) > 0),
		       pg_is_wal_replay_paused()`, "application_name="+conf.VoterName(to.Replica, e)).Scan(&streams, &paused)
	if err == nil && !streams {
		return fmt.Errorf("the standby at %s does not stream", to.Endpoint)
	} else if paused {
		err = checks.ErrReplayPaused
	}
	if err == nil {
		err = session.CheckConfigFiles(ctx, successor)
	}
	if problem, _ := session.CheckRules(ctx, successor); err == nil && problem != "" { // a failed query is no obstacle
		err = errors.New(problem)
	}
	if err != nil {
		return fmt.Errorf("the standby at %s cannot take over: %w", to.Endpoint, err)
	}
	return nil
}

// Yield shuts the primary down, and returns when `to` has replayed its last record. The former primary can then follow
// without a rewind.
func (p *Task) Yield(ctx context.Context, to shard.Member) (shard.Position, error) {
	p.local.Calls().StopTask()
	p.local.StopSelfStandby()
	p.local.Log().Info("handing over", "to", to.Endpoint)
	at, err := p.shutDown(ctx, to)
	if err == nil && p.local.Server().Running() && p.local.WAL().Archiving() {
		// Let the archiver finish, but not for long if the successor can archive the rest: its commits may need this
		// copy. The server writes no WAL any more.
		pid, limit := p.local.Server().ReadPIDFile().PID, server.StopTimeout
		if p.local.Repository() != nil {
			limit = lastArchiveWait
		}
		time.AfterFunc(limit, func() {
			if p.local.Server().ReadPIDFile().PID == pid {
				p.local.Server().Signal(syscall.SIGQUIT)
			}
		})
	} else {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), session.QueryTimeout)
		defer cancel()
		// The server may still wait for other standbys.
		if err = errors.Join(err, p.local.KillPrimary(ctx)); err != nil {
			return at, err
		}
	}
	p.local.ExpectRestart()
	p.local.LabelRedundant()
	return at, p.local.Record(durable.HandedOver{})
}

func (p *Task) shutDown(ctx context.Context, to shard.Member) (at shard.Position, err error) {
	s := p.local.Server()
	s.Signal(syscall.SIGINT)
	s.SignalAll(server.AnyTitle, syscall.SIGCONT) // the watchdog may have frozen it
	successor, err := p.local.Dialer().ConnectPeer(ctx, to.Endpoint)
	if err != nil {
		return at, err
	}
	defer successor.Close(ctx)
	var control map[string]string
	for done := false; !done; {
		s.AwaitExit(ctx, shutdownGrace)
		exited := !s.Running()
		if control, err = s.ControlData(ctx); err != nil {
			return at, fmt.Errorf("the shutdown has not completed: %w", err)
		}
		done = control["Database cluster state"] == "shut down"
		if exited && !done {
			return at, s.ExitError(server.Crash)
		}
		// Terminate all WAL senders except the successor's, because a receiver that does not read delays the shutdown.
		if p.successorPID != 0 {
			s.SignalAll("walsender", syscall.SIGTERM, p.successorPID)
		}
	}
	at.Epoch = p.local.Status().Held.Position.Epoch
	err = tasks.Poll(ctx, func() (bool, error) {
		at.Offset, err = session.QueryReplayed(ctx, successor)
		return at.Offset > wal.ParseLSN(control["Latest checkpoint location"]), err
	})
	return at, err
}

// repeatUntilQuick repeats a slow checkpoint, because the clients have dirtied many buffers again meanwhile.
func repeatUntilQuick(checkpoint func() error) error {
	for range maxCheckpoints {
		start := time.Now()
		if err := checkpoint(); err != nil || time.Since(start) <= quickCheckpoint {
			return err
		}
	}
	return nil
}
