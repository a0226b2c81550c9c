package postgres

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
)

// promotion is a call of startPrimary that is in progress.
type promotion struct {
	epoch  shard.Epoch
	cancel context.CancelFunc
}

// lead makes the server the primary, and returns when a quorum has flushed a WAL record of the new timeline. Until
// the lease arrives, the module keeps clients waiting.
//
// With an in-sync set, Cairn interrupts the call to remove a standby, and repeats it. The server keeps running then.
func (in *instance) lead(ctx context.Context, c shard.Copy) (err error) {
	if p := in.primary.Load(); p != nil && p.epoch == c.Epoch { // Lead was interrupted, or a hand-over was cancelled
		if err = p.confirm(ctx, c); err == nil {
			p.established.Store(true)
		}
		return err
	}
	// The server has already been promoted at this epoch. A second promotion would need a new timeline, and each epoch
	// has only one.
	if in.state.Load().Attached == c.Epoch {
		return fmt.Errorf("the server has stopped during epoch %d", c.Epoch)
	}
	start := time.Now()
	conn, err := in.startPrimary(ctx, c)
	if err != nil {
		return errors.Join(err, in.abortLead(ctx))
	}
	defer conn.Close(ctx)
	p := in.watchPrimary(c)
	p.callWaits.Store(true)
	defer p.callWaits.Store(false)
	in.reserveSession(ctx, c)
	if err := commitBarrier(ctx, conn, c); err != nil {
		if c.All && ctx.Err() != nil {
			return err
		}
		return errors.Join(err, in.abortLead(ctx))
	}
	p.established.Store(true)
	in.log.Info("leading", "epoch", c.Epoch, "timeline", c.History, "rule", quorumRule(c),
		"took", time.Since(start).Round(time.Millisecond))
	return nil
}

func (in *instance) abortLead(ctx context.Context) error {
	in.stopTask()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), queryTimeout)
	defer cancel()
	return in.killPrimary(ctx)
}

// startPrimary returns a session on a primary that has the rule and the slots for c. With an in-sync set, it continues
// after ctx has ended, until interruptPromotion is called.
func (in *instance) startPrimary(ctx context.Context, c shard.Copy) (*pgx.Conn, error) {
	if c.All {
		detached, cancel := context.WithCancel(context.WithoutCancel(ctx))
		defer cancel()
		in.promotion.Store(&promotion{epoch: c.Epoch, cancel: cancel})
		ctx = detached
	}
	if err := in.accept(ctx, c.Epoch); err != nil {
		return nil, err
	}
	in.latestCopy.Store(&c)
	if err := in.setDelayed(ctx, false); err != nil { // a recovery has chosen an observer
		return nil, err
	}
	conn, err := in.becomePrimary(ctx, c)
	if err != nil {
		return nil, err
	}
	in.self.update(in, c)
	if err := errors.Join(in.server.markStandby(), in.ensureAgentRole(ctx, conn),
		ensureSlots(ctx, conn, c)); err != nil {
		return nil, errors.Join(err, conn.Close(ctx))
	}
	if in.checkRule(ctx, conn, c) == nil {
		return conn, nil
	}
	_ = conn.Close(ctx) // the session has not reloaded yet
	return in.setRule(ctx, c, true /* commitsWait */)
}

// afterAllEpochs makes interruptPromotion end any promotion.
const afterAllEpochs = ^shard.Epoch(0)

// interruptPromotion ends a promotion for an epoch before e. It is safe for concurrent use.
func (in *instance) interruptPromotion(e shard.Epoch) {
	if p := in.promotion.Load(); p != nil && p.epoch < e {
		p.cancel()
	}
}

// becomePrimary returns a session on the server after it has left recovery, on the timeline c.History.
func (in *instance) becomePrimary(ctx context.Context, c shard.Copy) (*pgx.Conn, error) {
	switch phase := in.state.Load().Phase; {
	case phase == whole:
		return in.promote(ctx, c)
	case phase != absent && phase != empty:
		return nil, fmt.Errorf("the copy is %s", phase)
	case in.adopts:
		return in.adoptPrimary(ctx, c)
	}
	if err := in.initdb(ctx); err != nil {
		return nil, err
	}
	if c.History > 1 { // initdb creates timeline 1, and only a promotion reaches a later one
		return in.promote(ctx, c)
	}
	if err := in.markPrimary(c); err != nil {
		return nil, err
	}
	if _, err := in.prepareStart(ctx); err != nil {
		return nil, err
	}
	if err := errors.Join(os.Remove(in.server.path("standby.signal")), in.start(ctx)); err != nil {
		return nil, err
	}
	return in.awaitSession(ctx)
}

// markPrimary records that the server is about to lead, and sets its synchronous_standby_names (see quorumRule).
func (in *instance) markPrimary(c shard.Copy) error {
	err := in.update(func(s *state) {
		s.Primary, s.Unverified, s.Async, s.Attached = true, true, c.Async, c.Epoch
		s.Superseded, s.Upstream = false, ""
	})
	if err != nil {
		return err
	}
	return in.configure(primaryRole(c, quorumRule(c)))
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
