package postgres

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
)

// lead makes the server the primary, and returns when a majority has flushed a WAL record of the new timeline. Until
// the lease arrives, the module keeps clients waiting.
func (in *instance) lead(ctx context.Context, c shard.Copy) (err error) {
	if p := in.primary.Load(); p != nil && p.epoch == c.Epoch { // a hand-over was cancelled before it reached the agent
		return p.confirm(ctx, c)
	}
	// The server has already been promoted at this epoch. A second promotion would need a new timeline, and each epoch
	// has only one.
	if in.state.Load().Attached == c.Epoch {
		return fmt.Errorf("the server has stopped during epoch %d", c.Epoch)
	}
	start := time.Now()
	defer func() {
		if err != nil {
			in.stopTask()
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), queryTimeout)
			defer cancel()
			err = errors.Join(err, in.killPrimary(ctx))
		}
	}()
	if err := in.accept(ctx, c.Epoch); err != nil {
		return err
	}
	conn, err := in.becomePrimary(ctx, c)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	if err := errors.Join(in.server.markStandby(), in.ensureAgentRole(ctx, conn),
		ensureSlots(ctx, conn, c)); err != nil {
		return err
	}
	if in.checkRule(ctx, conn, c) != nil { // the session may not have reloaded yet
		reloaded, err := in.setRule(ctx, c, noStandby)
		if err != nil {
			return err
		}
		defer reloaded.Close(ctx)
	}
	p := in.watchPrimary(c)
	if _, err := commitBarrier(ctx, conn, c); err != nil {
		return err
	}
	p.established.Store(true)
	in.log.Info("leading", "epoch", c.Epoch, "timeline", c.History, "rule", quorumRule(c),
		"took", time.Since(start).Round(time.Millisecond))
	return nil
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
	return in.configure(role{group: c.GroupID, epoch: c.Epoch, rule: quorumRule(c)})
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
	Flushed, Replayed uint64
}

// querySenders returns the primary's WAL senders. It avoids the view pg_stat_replication, which a lock on pg_authid
// would block.
func querySenders(ctx context.Context, conn *pgx.Conn) ([]sender, error) {
	return queryAll[sender](ctx, conn, `
		select pid, application_name, w.state = 'streaming',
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

// commitBarrier commits a WAL record, waits until a majority of c's members has it, and returns its LSN. The commit
// itself waits for no standby: see sessionSettings.
func commitBarrier(ctx context.Context, conn *pgx.Conn, c shard.Copy) (lsn uint64, err error) {
	if err := conn.QueryRow(ctx, "select (pg_logical_emit_message(true, 'cairn', $1::text) - '0/0')::int8",
		fmt.Sprint("epoch ", c.Epoch)).Scan(&lsn); err != nil {
		return 0, err
	}
	err = poll(ctx, func() (bool, error) {
		senders, err := querySenders(ctx, conn)
		return lsn <= c.Committed(func(m shard.Member) uint64 {
			if m.Replica == c.Replica {
				return lsn
			}
			return findSender(senders, voterName(m.Replica, c.Epoch)).Flushed
		}), err
	})
	if err != nil {
		return 0, fmt.Errorf("wait for a majority of the standbys: %w", err)
	}
	return lsn, nil
}

// confirm switches the primary to the members of c. It returns when a majority of these members has every commit that
// was acknowledged to a client.
func (p *primary) confirm(ctx context.Context, c shard.Copy) error {
	if c.Generation < p.members.Load().Generation {
		return fmt.Errorf("generation %d is outdated", c.Generation)
	}
	p.members.Store(&c)
	conn, err := p.instance.setRule(ctx, c, p.rule)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	if err := p.ensureSlots(ctx, conn); err != nil {
		return err
	}
	lsn, err := commitBarrier(ctx, conn, c)
	if err != nil || p.rule == quorumRule(c) {
		return err
	}
	// Each WAL sender releases commits according to its own copy of the rule. A sender that has sent the barrier has
	// also reloaded the rule. Senders that are still behind at the deadline are terminated.
	deadline := time.Now().Add(slowSenderGrace)
	oldVoters := strings.FieldsFunc(p.rule, func(r rune) bool { return strings.ContainsRune("(, )", r) })
	err = poll(ctx, func() (bool, error) {
		senders, err := querySenders(ctx, conn)
		behind := slices.DeleteFunc(senders, func(s sender) bool {
			return s.Flushed >= lsn || !slices.Contains(oldVoters, s.Name)
		})
		for _, s := range behind {
			if time.Now().After(deadline) {
				_ = syscall.Kill(s.PID, syscall.SIGTERM) // it may have exited
			}
		}
		return len(behind) == 0, err
	})
	if err != nil {
		return err
	}
	if _, err := commitBarrier(ctx, conn, c); err != nil { // covers what the old rule has acknowledged meanwhile
		return err
	}
	p.rule = quorumRule(c)
	p.instance.log.Info("members confirmed", "generation", c.Generation, "rule", p.rule)
	return nil
}

// setRule sets synchronous_standby_names to the quorum rule for c, and returns a session that started after the server
// had loaded the rule. previous is the rule that was in effect before; if that is empty, commits did not wait for
// standbys so far.
func (in *instance) setRule(ctx context.Context, c shard.Copy, previous string) (*pgx.Conn, error) {
	if err := in.markPrimary(c); err != nil {
		return nil, err
	}
	conn, err := in.connectReloaded(ctx)
	if err != nil {
		return nil, err
	}
	// Commits start to wait for standbys only after the checkpointer has reloaded. A checkpoint proves that it has.
	if err = in.checkRule(ctx, conn, c); err == nil && previous == "" && quorumRule(c) != "" {
		_, err = conn.Exec(ctx, "checkpoint")
	}
	if err != nil {
		return nil, errors.Join(err, conn.Close(ctx))
	}
	return conn, nil
}

// checkRule fails if the session has not loaded the rule for c.
func (in *instance) checkRule(ctx context.Context, conn *pgx.Conn, c shard.Copy) error {
	var loaded string
	if err := conn.QueryRow(ctx, "show synchronous_standby_names").Scan(&loaded); err != nil ||
		loaded == quorumRule(c) {
		return err
	}
	return fmt.Errorf("the server has not loaded its settings: see %s", in.server.log)
}
