package valkey

import (
	"context"
	"errors"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Guarding the only current copy
//
// After repeated failovers, Cairn calls Confirm before the first lease, so that a replica follows before a client can
// bring this primary down too. But without a lease, the module holds new replicas like all other clients. So the agent
// declines that call, and lets the module delay writes until a replica is online. A script that cannot write can
// always be killed. The parameter min-replicas-to-write would refuse the writes instead, and its error ends the workers
// of Celery and RQ.

var errNeedsLease = errors.New("replicas can connect only when the lease has arrived")

// writeGuard is the state of that guard.
type writeGuard struct {
	epoch shard.Epoch // of a primary that has not had a replica yet, or 0
	since time.Time   // when the guard was raised; zero if it is down
}

// Confirm implements shard.Storage.
func (a *Agent) Confirm(ctx context.Context, c shard.Copy) error {
	if d := a.driverOf(c.ID); d != nil && len(c.Members) > 1 && d.guard.Load().epoch == c.Epoch {
		waiting, cancel := context.WithTimeout(ctx, firstLeaseWait)
		defer cancel()
		if tasks.Poll(waiting, func() (bool, error) { return c.HasLease(), nil }) != nil {
			return errors.Join(errNeedsLease, d.raiseGuard(ctx, c.Epoch))
		}
	}
	return a.Storage.Confirm(ctx, c)
}

// raiseGuard does nothing if it has succeeded in this epoch. The module lowers the guard at a demotion.
func (d *driver) raiseGuard(ctx context.Context, e shard.Epoch) error {
	if err := d.updating.Acquire(ctx, 1); err != nil {
		return err
	}
	defer d.updating.Release(1)
	if d.guard.Load().epoch != e {
		return nil
	}
	_, err := d.local.do(ctx, "CAIRN.GUARD", "on")
	if !isReply(err) { // a module of version 0.4 refuses the command, but one that has not answered may have run it
		d.guard.Update(func(g *writeGuard) { *g = writeGuard{since: time.Now()} })
	}
	return err
}

// lowerGuardIfDue is called with each state of the server.
func (d *driver) lowerGuardIfDue(ctx context.Context, i info) error {
	isNeeded := i.isPrimary() && len(i.acked()) == 0
	if !isNeeded {
		d.guard.Update(func(g *writeGuard) { g.epoch = 0 })
	}
	limit := guardWithoutReplica
	if len(i.replicas()) > 0 {
		limit = guardDuringSync
	}
	if since := d.guard.Load().since; since.IsZero() || isNeeded && time.Since(since) < limit {
		return nil
	}
	if err := d.updating.Acquire(ctx, 1); err != nil {
		return err
	}
	defer d.updating.Release(1)
	_, err := d.local.do(ctx, "CAIRN.GUARD", "off")
	if err == nil {
		d.guard.Update(func(g *writeGuard) { g.since = time.Time{} })
	}
	return err
}
