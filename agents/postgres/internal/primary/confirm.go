package primary

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Changing the rule
//
// A reload is not atomic. Each WAL sender decides by its own copy of synchronous_standby_names whether its standby is
// listed, and how many listed standbys a commit needs. So two rules can mix into one that is weaker than both. Between
// ANY 3 (a, b, c) and ANY 2 (a, b), the sender of a may already need only two while that of c is still listed, and
// would release a commit that b lacks. The agent therefore passes through a rule that lists no standby.

// Confirm switches the primary to the members of c. It returns when a quorum of these members has every commit that
// was acknowledged to a client. It may be interrupted at any point, and repeated with other members.
func (p *Task) Confirm(ctx context.Context, c shard.Copy) error {
	if c.Generation < p.term.Members.Load().Generation {
		return fmt.Errorf("generation %d is outdated", c.Generation)
	}
	p.term.Members.Store(&c)
	p.callWaits.Store(true)
	defer p.callWaits.Store(false)
	rule := conf.QuorumRule(c)
	if needsStandbys := rule != "" && rule != conf.SelfName; needsStandbys && rule != p.rule {
		if err := p.holdCommits(ctx, c); err != nil {
			return err
		}
	}
	p.rule = rule
	p.commitsWait = p.commitsWait && rule != ""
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
	p.local.Log().Info("members confirmed", "generation", c.Generation, "rule", rule)
	return nil
}

// holdCommits returns when no WAL sender can release a commit any more, whichever earlier rule it had loaded. The
// caller must then set the next rule. After an error, the previous rule is back in place.
func (p *Task) holdCommits(ctx context.Context, c shard.Copy) error {
	// A cancelled query would close the reserved session.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), session.ReloadTimeout)
	defer cancel()
	conn, err := p.reserved.Get(ctx)
	if err != nil {
		return err
	}
	if err = p.local.Configure(primaryRole(c, conf.NoStandby)); err == nil {
		err = p.replication.awaitUnlisted(ctx, conn)
	}
	if err != nil {
		err = fmt.Errorf("the server has not loaded its settings (see %s): %w", p.local.Server().LogFile, err)
		return errors.Join(err, p.local.Configure(primaryRole(c, p.rule)))
	}
	return nil
}

// awaitUnlisted waits until the postmaster and the WAL senders have loaded the rule conf.NoStandby. It terminates the
// senders that take too long. It needs no login, which a held commit could block with its locks.
func (r *replication) awaitUnlisted(ctx context.Context, conn *pgx.Conn) error {
	// The postmaster handles the signal before it accepts a later connection, so new senders inherit the rule.
	if !r.local.AcceptsConnection(ctx) {
		return errors.New("it accepts no connections")
	}
	start := time.Now()
	return tasks.Poll(ctx, func() (bool, error) {
		if rule, err := queryRule(ctx, conn); err != nil || rule != conf.NoStandby {
			return false, err
		}
		senders, err := session.QuerySenders(ctx, conn)
		listed := slices.DeleteFunc(senders, func(s session.Sender) bool { return !s.MayBeListed() })
		if time.Since(start) > slowSenderGrace {
			for _, s := range listed {
				server.ReadProcess(s.PID).Terminate()
			}
		}
		return len(listed) == 0, err
	})
}

// reserveSession keeps a session ready for holdCommits if c has an in-sync set. When a standby has to be removed, the
// commits that wait for it may occupy all connection slots, or hold locks on catalogs.
func (p *Task) reserveSession(ctx context.Context, c shard.Copy) {
	if !c.Mode.All {
		p.reserved.Close()
		return
	}
	ctx, cancel := context.WithTimeout(ctx, session.LockTimeout)
	defer cancel()
	if conn, err := p.reserved.Get(ctx); err == nil { // otherwise holdCommits tries again
		_, _ = session.QuerySenders(ctx, conn) // prepares the statement, which reads catalogs
	}
}
