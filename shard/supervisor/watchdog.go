package supervisor

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// watchdog fences a primary that cannot read the lease. It detaches the server as soon as the lease is late, and
// promotes it again if the lease returns within failover_after. So a short pause costs clients some errors, but the
// epoch continues.
//
// The first lease arrives only after Lead has returned. Lead may first wait for hours, until a follower has received
// all data.
type watchdog struct {
	copy     *managedCopy
	dueSince time.Time // when Lead was last seen running
	arrived  bool      // the first lease has arrived
}

func (m *managedCopy) needsWatchdog() bool { return m.opts.Guarantees.Fencing == shard.FencingWatchdog }

// checkLease returns errLeaseEnded if the watchdog must fence the server.
func (w *watchdog) checkLease() error {
	switch {
	case !w.copy.needsWatchdog():
		return nil
	case w.copy.view.Load().assignment.HasLease():
		w.arrived = true
		return nil
	case w.copy.runningLeads.Load() > 0:
		w.dueSince = time.Now()
	}
	if w.arrived || time.Since(w.dueSince) > firstLeaseTimeout {
		return errLeaseEnded
	}
	return nil
}

// bridgeLateLease keeps clients out until the lease returns, and then promotes the server again, with the members of c.
// After an error, the copy no longer leads.
func (w *watchdog) bridgeLateLease(ctx context.Context, c shard.Copy) error {
	m := w.copy
	if !w.arrived || c.Server.HandingOver() {
		return errLeaseEnded
	}
	m.log.Warn("detaching the primary, because its lease is late")
	if err := w.detach(ctx, c); err != nil {
		return err
	}
	// The loop counts its pauses instead of reading the clock, so that a pause of the whole machine is ignored.
	for waited := time.Duration(0); !c.HasLease(); waited += watchdogInterval {
		if err := errors.Join(m.pause(ctx, watchdogInterval), m.exitError()); err != nil {
			return err
		} else if waited > c.FailoverAfter() {
			return errLeaseEnded
		}
	}
	o, err := m.observe(ctx)
	switch {
	case err != nil:
		return errors.Join(errLeaseEnded, err)
	case o.Primary || o.Streaming || m.view.Load().ledger.RolledBack: // it was changed by hand
		return errLeaseEnded
	}
	err = tasks.RunWatched(ctx, watchdogInterval, w.checkLease, func(ctx context.Context) error {
		return m.promote(ctx, c, o.Position)
	})
	if err != nil {
		return fmt.Errorf("promote the server again: %w", err)
	}
	m.log.Info("promoted the server again, because its lease has returned")
	return nil
}

// detach kills a server that does not answer while its lease is missing, because it could resume serving at any time.
func (w *watchdog) detach(ctx context.Context, c shard.Copy) error {
	m := w.copy
	var missing time.Duration
	check := func() error {
		missing += watchdogInterval
		if c.HasLease() {
			missing = 0
		} else if missing >= detachTimeout {
			m.log.Warn("killing a primary that has no lease, and cannot be detached")
			m.view.Load().process.Kill()
			return errLeaseEnded
		}
		return nil
	}
	return tasks.RunWatched(ctx, watchdogInterval, check, func(ctx context.Context) error {
		return tasks.Poll(ctx, func() (bool, error) {
			return m.ask(func() error { return m.view.Load().driver.Detach(ctx) }) == nil, m.exitError()
		})
	})
}
