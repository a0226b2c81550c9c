package postgres

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
)

// promoter makes a copy the primary. It keeps what must outlast the task of one epoch. Its methods run within the calls
// of the copy, unless they say otherwise.
type promoter struct {
	local       *instance
	archive     *keeper
	watcher     *watcher
	replication *replication

	promotion atomic.Pointer[promotion] // the latest one, which may have ended
	task      *primary                  // likewise
}

// promotion is a call of startPrimary that is in progress.
type promotion struct {
	epoch  shard.Epoch
	cancel context.CancelFunc
}

// newPromoter returns the promoter of a copy.
func newPromoter(in *instance, k *keeper, w *watcher) *promoter {
	return &promoter{local: in, archive: k, watcher: w, replication: &replication{local: in, watcher: w}}
}

// leadingAt returns the task of the primary, or an error unless Lead has succeeded at that epoch.
func (p *promoter) leadingAt(e shard.Epoch) (*primary, error) {
	if !p.local.leadership.Load().isEstablishedAt(e) {
		return nil, fmt.Errorf("the server does not lead at epoch %d", e)
	}
	return p.task, nil
}

// lead makes the server the primary, and returns when a quorum has flushed a WAL record of the new timeline. Until
// the lease arrives, the module keeps clients waiting.
//
// With an in-sync set, Cairn interrupts the call to remove a standby, and repeats it. The server keeps running then.
func (p *promoter) lead(ctx context.Context, c shard.Copy) (err error) {
	if term := p.local.leadership.Load(); term != nil && term.epoch == c.Epoch {
		// Lead was interrupted, or a hand-over was cancelled.
		if err = p.task.confirm(ctx, c); err == nil {
			term.established.Store(true)
		}
		return err
	}
	// The server has already been promoted at this epoch. A second promotion would need a new timeline, and each epoch
	// has only one.
	if p.local.state.Load().Attached == c.Epoch {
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
		if c.All && ctx.Err() != nil {
			return err
		}
		return errors.Join(err, p.abortLead(ctx))
	}
	p.task.term.established.Store(true)
	p.local.log.Info("leading", "epoch", c.Epoch, "timeline", c.History, "rule", quorumRule(c),
		"took", time.Since(start).Round(time.Millisecond))
	return nil
}

func (p *promoter) abortLead(ctx context.Context) error {
	p.local.calls.stopTask()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), queryTimeout)
	defer cancel()
	return p.local.killPrimary(ctx)
}

// startPrimary returns a session on a primary that has the rule and the slots for c. With an in-sync set, it continues
// after ctx has ended, until interruptPromotion is called.
func (p *promoter) startPrimary(ctx context.Context, c shard.Copy) (*pgx.Conn, error) {
	if c.All {
		detached, cancel := context.WithCancel(context.WithoutCancel(ctx))
		defer cancel()
		p.promotion.Store(&promotion{epoch: c.Epoch, cancel: cancel})
		ctx = detached
	}
	if err := p.local.accept(ctx, c.Epoch); err != nil {
		return nil, err
	}
	p.local.latestCopy.Store(&c)
	if err := p.local.setDelayed(ctx, false); err != nil { // a recovery has chosen an observer
		return nil, err
	}
	conn, err := p.becomePrimary(ctx, c)
	if err != nil {
		return nil, err
	}
	p.local.self.update(p.local.dialer, c)
	if err := errors.Join(p.local.server.markStandby(), p.local.dialer.ensureAgentRole(ctx, conn, p.local.state.Load().Restored),
		ensureSlots(ctx, conn, c)); err != nil {
		return nil, errors.Join(err, conn.Close(ctx))
	}
	if p.replication.checkRule(ctx, conn, c) == nil {
		return conn, nil
	}
	_ = conn.Close(ctx) // the session has not reloaded yet
	return p.replication.setRule(ctx, c, true /* commitsWait */)
}

// afterAllEpochs makes interruptPromotion end any promotion.
const afterAllEpochs = ^shard.Epoch(0)

// interruptPromotion ends a promotion for an epoch before e. It is safe for concurrent use.
func (p *promoter) interruptPromotion(e shard.Epoch) {
	if latest := p.promotion.Load(); latest != nil && latest.epoch < e {
		latest.cancel()
	}
}

// becomePrimary returns a session on the server after it has left recovery, on the timeline c.History.
func (p *promoter) becomePrimary(ctx context.Context, c shard.Copy) (*pgx.Conn, error) {
	switch phase := p.local.state.Load().Phase; {
	case phase == whole:
		return p.promote(ctx, c)
	case phase != absent && phase != empty:
		return nil, fmt.Errorf("the copy is %s", phase)
	case p.local.adopts:
		return p.adoptPrimary(ctx, c)
	}
	if err := p.local.initdb(ctx); err != nil {
		return nil, err
	}
	if c.History > 1 { // initdb creates timeline 1, and only a promotion reaches a later one
		return p.promote(ctx, c)
	}
	if err := p.replication.markPrimary(c); err != nil {
		return nil, err
	}
	if _, err := p.local.prepareStart(ctx); err != nil {
		return nil, err
	}
	if err := errors.Join(os.Remove(p.local.server.path("standby.signal")), p.local.start(ctx)); err != nil {
		return nil, err
	}
	return p.local.dialer.awaitSession(ctx)
}

// markPrimary records that the server is about to lead, and sets its synchronous_standby_names (see quorumRule).
func (r *replication) markPrimary(c shard.Copy) error {
	err := r.local.state.update(func(s *state) {
		s.Primary = true
		s.Unverified = true
		s.Async = c.Async
		s.Attached = c.Epoch
		s.Superseded, s.Upstream = false, ""
	})
	if err != nil {
		return err
	}
	return r.local.configure(primaryRole(c, quorumRule(c)))
}

func primaryRole(c shard.Copy, rule string) role {
	var observers []string
	for _, m := range c.Members {
		if m.Observer {
			observers = append(observers, slotName(m.Replica))
		}
	}
	return role{group: c.GroupID, epoch: c.Epoch, rule: rule, observers: strings.Join(observers, ",")}
}

// SQL expressions for the position of a primary.
const (
	sqlTimeline = `('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int8`
	sqlFlushed  = `(pg_current_wal_flush_lsn() - '0/0')::int8`
)

// sender is a connection of a standby to the primary.
type sender struct {
	PID               int
	Name              string
	Streaming         bool
	Listed            bool // its copy of synchronous_standby_names has its name
	Flushed, Replayed uint64
}

// querySenders returns the primary's WAL senders. It avoids the view pg_stat_replication, which a lock on pg_authid
// would block.
func querySenders(ctx context.Context, conn *pgx.Conn) ([]sender, error) {
	return queryAll[sender](ctx, conn, `
		select pid, application_name, w.state = 'streaming', sync_priority > 0,
		       coalesce(flush_lsn - '0/0', 0)::int8, coalesce(replay_lsn - '0/0', 0)::int8
		from pg_stat_get_activity(null) join pg_stat_get_wal_senders() w using (pid)`)
}

// findSender returns the zero sender if no connection has that name.
func findSender(senders []sender, name string) sender {
	if i := slices.IndexFunc(senders, func(s sender) bool { return s.Name == name }); i >= 0 {
		return senders[i]
	}
	return sender{}
}

// majorityStreams reports whether the leader c and the standbys that stream under the given names are a quorum.
func majorityStreams(c shard.Copy, senders []sender, name func(replica uint64) string) bool {
	return c.Committed(func(m shard.Member) uint64 {
		if s := findSender(senders, name(m.Replica)); m.Replica == c.Replica || s.Streaming && s.Replayed > 0 {
			return 1
		}
		return 0
	}) == 1
}

// commitBarrier commits a WAL record, and waits until a quorum of c's members has it. The commit itself waits for no
// standby: see sessionSettings.
func commitBarrier(ctx context.Context, conn *pgx.Conn, c shard.Copy) error {
	var lsn uint64
	if err := conn.QueryRow(ctx, "select (pg_logical_emit_message(true, 'cairn', $1::text) - '0/0')::int8",
		fmt.Sprint("epoch ", c.Epoch)).Scan(&lsn); err != nil {
		return err
	}
	err := poll(ctx, func() (bool, error) {
		senders, err := querySenders(ctx, conn)
		return lsn <= c.Committed(func(m shard.Member) uint64 {
			if m.Replica == c.Replica {
				return lsn
			}
			return findSender(senders, voterName(m.Replica, c.Epoch)).Flushed
		}), err
	})
	if err != nil {
		return fmt.Errorf("wait for a quorum of the standbys: %w", err)
	}
	return nil
}
