package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
)

// Changing the rule
//
// A reload is not atomic. Each WAL sender decides by its own copy of synchronous_standby_names whether its standby is
// listed, and how many listed standbys a commit needs. So two rules can mix into one that is weaker than both. Between
// ANY 3 (a, b, c) and ANY 2 (a, b), the sender of a may already need only two while that of c is still listed, and
// would release a commit that b lacks. The agent therefore passes through a rule that lists no standby.

// confirm switches the primary to the members of c. It returns when a quorum of these members has every commit that
// was acknowledged to a client. It may be interrupted at any point, and repeated with other members.
func (p *primary) confirm(ctx context.Context, c shard.Copy) error {
	if c.Generation < p.term.members.Load().Generation {
		return fmt.Errorf("generation %d is outdated", c.Generation)
	}
	p.term.members.Store(&c)
	p.callWaits.Store(true)
	defer p.callWaits.Store(false)
	rule := quorumRule(c)
	if needsStandbys := rule != "" && rule != selfName; needsStandbys && rule != p.rule {
		if err := p.holdCommits(ctx, c); err != nil {
			return err
		}
	}
	p.rule, p.commitsWait = rule, p.commitsWait && rule != ""
	conn, err := p.replication.setRule(ctx, c, p.commitsWait)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	p.commitsWait = rule != ""
	if err := p.ensureSlots(ctx, conn); err != nil {
		return err
	}
	if err := commitBarrier(ctx, conn, c); err != nil { // the standbys' answers also release the commits that were held
		return err
	}
	p.reserveSession(ctx, c)
	p.local.log.Info("members confirmed", "generation", c.Generation, "rule", rule)
	return nil
}

// holdCommits returns when no WAL sender can release a commit any more, whichever earlier rule it had loaded. The
// caller must then set the next rule. After an error, the previous rule is back in place.
func (p *primary) holdCommits(ctx context.Context, c shard.Copy) error {
	// A cancelled query would close the reserved session.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), reloadTimeout)
	defer cancel()
	conn, err := p.reserved.get(ctx)
	if err != nil {
		return err
	}
	if err = p.local.configure(primaryRole(c, noStandby)); err == nil {
		err = p.replication.awaitUnlisted(ctx, conn)
	}
	if err != nil {
		err = fmt.Errorf("the server has not loaded its settings (see %s): %w", p.local.server.log, err)
		return errors.Join(err, p.local.configure(primaryRole(c, p.rule)))
	}
	return nil
}

// awaitUnlisted waits until the postmaster and the WAL senders have loaded the rule noStandby. It terminates the
// senders that take too long. It needs no login, which a held commit could block with its locks.
func (r *replication) awaitUnlisted(ctx context.Context, conn *pgx.Conn) error {
	// The postmaster handles the signal before it accepts a later connection, so new senders inherit the rule.
	if !r.local.acceptsConnection(ctx) {
		return errors.New("it accepts no connections")
	}
	start := time.Now()
	return poll(ctx, func() (bool, error) {
		if rule, err := queryRule(ctx, conn); err != nil || rule != noStandby {
			return false, err
		}
		senders, err := querySenders(ctx, conn)
		listed := slices.DeleteFunc(senders, func(s sender) bool { return !s.mayBeListed() })
		if time.Since(start) > slowSenderGrace {
			for _, s := range listed {
				readProcess(s.PID).terminate()
			}
		}
		return len(listed) == 0, err
	})
}

// mayBeListed reports whether the sender may take part in releasing commits. The server hides whether a sender is
// listed until it has processed the standby's first answer.
func (s sender) mayBeListed() bool {
	canVote := strings.HasPrefix(s.Name, "cairn_") && !strings.HasSuffix(s.Name, nonVoterSuffix)
	return s.Listed || canVote && s.Streaming && s.Flushed == 0
}

// reserveSession keeps a session ready for holdCommits if c has an in-sync set. When a standby has to be removed, the
// commits that wait for it may occupy all connection slots, or hold locks on catalogs.
func (p *primary) reserveSession(ctx context.Context, c shard.Copy) {
	if !c.All {
		p.reserved.close()
		return
	}
	ctx, cancel := context.WithTimeout(ctx, lockTimeout)
	defer cancel()
	if conn, err := p.reserved.get(ctx); err == nil { // otherwise holdCommits tries again
		_, _ = querySenders(ctx, conn) // prepares the statement, which reads catalogs
	}
}

// setRule sets synchronous_standby_names to the quorum rule for c, and returns a session that started after the server
// had loaded the rule. commitsWait is false if the setting may have been empty before.
func (r *replication) setRule(ctx context.Context, c shard.Copy, commitsWait bool) (*pgx.Conn, error) {
	r.local.self.update(r.local.dialer, c)
	if err := r.markPrimary(c); err != nil {
		return nil, err
	}
	conn, err := r.local.dialer.connectReloaded(ctx)
	if err != nil {
		return nil, err
	}
	// Commits start to wait for standbys only after the checkpointer has reloaded. A checkpoint proves that it has.
	if err = r.checkRule(ctx, conn, c); err == nil && !commitsWait && quorumRule(c) != "" {
		_, err = conn.Exec(ctx, "checkpoint")
	}
	if err != nil {
		return nil, errors.Join(err, conn.Close(ctx))
	}
	return conn, nil
}

// checkRule fails if the session has not loaded the rule for c.
func (r *replication) checkRule(ctx context.Context, conn *pgx.Conn, c shard.Copy) error {
	if loaded, err := queryRule(ctx, conn); err != nil || loaded == quorumRule(c) {
		return err
	}
	return fmt.Errorf("the server has not loaded its settings: see %s", r.local.server.log)
}

func queryRule(ctx context.Context, conn *pgx.Conn) (rule string, err error) {
	err = conn.QueryRow(ctx, "show synchronous_standby_names").Scan(&rule)
	return rule, err
}
