// Package primary promotes a copy (Promoter). It then watches the primary and its lease, changes its members, and hands
// it over (Task). judge.go decides when a primary is blocked, and when it resigns.
package primary

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/checks"
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Promoter makes a copy the primary. It keeps what must outlast the task of one epoch. Its methods run within the calls
// of the copy, unless they say otherwise.
type Promoter struct {
	local       *local.Instance
	archive     *archive.Keeper
	watcher     *checks.Watcher
	replication *replication

	promotion atomic.Pointer[promotion] // the latest one, which may have ended
	task      *Task                     // likewise
}

// promotion is a call of startPrimary that is in progress.
type promotion struct {
	epoch  shard.Epoch
	cancel context.CancelFunc
}

// NewPromoter returns the promoter of a copy.
func NewPromoter(in *local.Instance, k *archive.Keeper, w *checks.Watcher) *Promoter {
	return &Promoter{local: in, archive: k, watcher: w, replication: &replication{local: in, watcher: w}}
}

// LeadingAt returns the task of the primary, or an error unless Lead has succeeded at that epoch.
func (p *Promoter) LeadingAt(e shard.Epoch) (*Task, error) {
	if !p.local.Leadership().IsEstablishedAt(e) {
		return nil, fmt.Errorf("the server does not lead at epoch %d", e)
	}
	return p.task, nil
}

// Lead makes the server the primary, and returns when a quorum has flushed a WAL record of the new timeline. Until
// the lease arrives, the module keeps clients waiting.
//
// With an in-sync set, Cairn interrupts the call to remove a standby, and repeats it. The server keeps running then.
func (p *Promoter) Lead(ctx context.Context, c shard.Copy) (err error) {
	if term := p.local.Leadership(); term != nil && term.Epoch == c.Epoch {
		// Lead was interrupted, or a hand-over was cancelled.
		if err = p.task.Confirm(ctx, c); err == nil {
			term.Established.Store(true)
		}
		return err
	}
	// The server has already been promoted at this epoch. A second promotion would need a new timeline, and each epoch
	// has only one.
	if p.local.State().Attached == c.Epoch {
		return fmt.Errorf("the server has stopped during epoch %d", c.Epoch)
	}
	start := time.Now()
	conn, err := p.startPrimary(ctx, c)
	if err != nil {
		return errors.Join(err, p.abortLead(ctx))
	}
	defer conn.Close(ctx)
	p.task = p.watchPrimary(c)
	p.task.callWaits.Store(true)
	defer p.task.callWaits.Store(false)
	p.task.reserveSession(ctx, c)
	if err := commitBarrier(ctx, conn, c); err != nil {
		if c.Mode.All && ctx.Err() != nil {
			return err
		}
		return errors.Join(err, p.abortLead(ctx))
	}
	p.task.term.Established.Store(true)
	p.local.Log().Info("leading", "epoch", c.Epoch, "timeline", c.Server.History, "rule", conf.QuorumRule(c),
		"took", time.Since(start).Round(time.Millisecond))
	return nil
}

func (p *Promoter) abortLead(ctx context.Context) error {
	p.local.Calls().StopTask()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), session.QueryTimeout)
	defer cancel()
	return p.local.KillPrimary(ctx)
}

// startPrimary returns a session on a primary that has the rule and the slots for c. With an in-sync set, it continues
// after ctx has ended, until InterruptPromotion is called.
func (p *Promoter) startPrimary(ctx context.Context, c shard.Copy) (*pgx.Conn, error) {
	if c.Mode.All {
		detached, cancel := context.WithCancel(context.WithoutCancel(ctx))
		defer cancel()
		p.promotion.Store(&promotion{epoch: c.Epoch, cancel: cancel})
		ctx = detached
	}
	if err := p.local.Accept(ctx, c.Epoch); err != nil {
		return nil, err
	}
	p.local.SetLatestCopy(c)
	if err := p.local.SetDelayed(ctx, false); err != nil { // a recovery has chosen an observer
		return nil, err
	}
	conn, err := p.becomePrimary(ctx, c)
	if err != nil {
		return nil, err
	}
	p.local.UpdateSelfStandby(c)
	if err := errors.Join(p.local.Server().MarkStandby(),
		p.local.Dialer().EnsureAgentRole(ctx, conn, p.local.State().Restored),
		ensureSlots(ctx, conn, c)); err != nil {
		return nil, errors.Join(err, conn.Close(ctx))
	}
	if p.replication.checkRule(ctx, conn, c) == nil {
		return conn, nil
	}
	_ = conn.Close(ctx) // the session has not reloaded yet
	return p.replication.setRule(ctx, c, true /* commitsWait */)
}

// AfterAllEpochs makes InterruptPromotion end any promotion.
const AfterAllEpochs = ^shard.Epoch(0)

// InterruptPromotion ends a promotion for an epoch before e. It is safe for concurrent use.
func (p *Promoter) InterruptPromotion(e shard.Epoch) {
	if latest := p.promotion.Load(); latest != nil && latest.epoch < e {
		latest.cancel()
	}
}

// becomePrimary returns a session on the server after it has left recovery, on the timeline c.History.
func (p *Promoter) becomePrimary(ctx context.Context, c shard.Copy) (*pgx.Conn, error) {
	switch phase := p.local.State().Phase; {
	case phase == durable.Whole:
		return p.promote(ctx, c)
	case phase != durable.Absent && phase != durable.Empty:
		return nil, fmt.Errorf("the copy is %s", phase)
	case p.local.Adopts():
		return p.adoptPrimary(ctx, c)
	}
	if err := p.local.Initdb(ctx); err != nil {
		return nil, err
	}
	if c.Server.History > 1 { // initdb creates timeline 1, and only a promotion reaches a later one
		return p.promote(ctx, c)
	}
	if err := p.replication.markPrimary(c); err != nil {
		return nil, err
	}
	if _, err := p.local.PrepareStart(ctx); err != nil {
		return nil, err
	}
	if err := disk.RemoveFile(p.local.Server().Path("standby.signal")); err != nil {
		return nil, err
	}
	if err := p.local.Start(ctx); err != nil {
		return nil, err
	}
	return p.local.Dialer().AwaitSession(ctx)
}

// commitBarrier commits a WAL record, and waits until a quorum of c's members has it. The commit itself waits for no
// standby: see session.sessionSettings.
func commitBarrier(ctx context.Context, conn *pgx.Conn, c shard.Copy) error {
	var lsn uint64
	if err := conn.QueryRow(ctx, "select (pg_logical_emit_message(true, 'cairn', $1::text) - '0/0')::int8",
		fmt.Sprint("epoch ", c.Epoch)).Scan(&lsn); err != nil {
		return err
	}
	err := tasks.Poll(ctx, func() (bool, error) {
		senders, err := session.QuerySenders(ctx, conn)
		return lsn <= c.Committed(func(m shard.Member) uint64 {
			if m.Replica == c.Replica {
				return lsn
			}
			return session.FindVoter(senders, c, m.Replica).Flushed
		}), err
	})
	if err != nil {
		return fmt.Errorf("wait for a quorum of the standbys: %w", err)
	}
	return nil
}

// watchPrimary starts the primary's task. The task stops the server if it stays without a lease.
func (p *Promoter) watchPrimary(c shard.Copy) *Task {
	t := &Task{
		local:       p.local,
		archive:     p.archive,
		watcher:     p.watcher,
		replication: p.replication,
		term:        &local.Leadership{Epoch: c.Epoch, HasLease: c.HasLease},
		quorumAt:    time.Now(),
		rule:        conf.QuorumRule(c),
		reserved:    session.Session{Open: p.local.Dialer().ConnectWithLockTimeout},
	}
	t.commitsWait = t.rule != ""
	if pid := p.local.Server().ReadPIDFile().PID; pid > 0 {
		t.postmaster, _ = os.FindProcess(pid) // never fails on Unix; on Linux, the handle is immune to a reused pid
	}
	t.term.Members.Store(&c)
	p.local.BeginLeadership(t.term)
	p.local.Observe(func(o *local.Observation) {
		o.Activity = "leading"
		o.Held.Position.Epoch = shard.Epoch(c.Server.History)
	})
	p.inheritSlots(shard.Epoch(c.Server.History))
	p.watcher.StartTask(c, t.run)
	p.local.Calls().OnStopTask(t.reserved.Close)
	return t
}

// adoptPrimary takes over a running primary.
func (p *Promoter) adoptPrimary(ctx context.Context, c shard.Copy) (*pgx.Conn, error) {
	conn, f, err := p.local.InspectForeign(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Close(ctx)
	if f.Standby {
		return nil, fmt.Errorf("adopt: the server in %s is a standby", p.local.Server().Data)
	}
	p.local.Log().Info("adopting the primary; waiting for its standbys", "path", p.local.Server().Data)
	if err := p.local.AdmitAgents(f.HBAFile); err != nil {
		return nil, err
	}
	p.local.Server().Signal(syscall.SIGHUP)
	err = errors.Join(p.local.Dialer().EnsureAgentRole(ctx, conn, p.local.State().Restored),
		ensureSlots(ctx, conn, c))
	if err != nil {
		return nil, err
	}
	err = tasks.Poll(ctx, func() (bool, error) {
		senders, err := session.QuerySenders(ctx, conn)
		if err == nil {
			p.replication.evictOtherGroups(c, senders)
			err = p.replication.reportFollowers(ctx, conn, c, senders)
		}
		return session.MajorityStreams(c, senders, session.FindNonVoter), err
	})
	if err != nil {
		return nil, fmt.Errorf("adopt: wait for a majority of the standbys: %w", err)
	}
	p.local.Data().SetLabel(c.Epoch, datadir.WorthOfLeader(c))
	if err := p.local.Record(durable.PrimaryAdopted{Adoption: f.Adoption(c.Epoch), Async: c.Mode.Async}); err != nil {
		return nil, err
	}
	return p.replication.setRule(ctx, c, false /* commitsWait */)
}
