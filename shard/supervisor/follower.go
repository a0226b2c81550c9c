package supervisor

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// follow is shard.Storage.Follow.
func (m *managedCopy) follow(ctx context.Context, c shard.Copy) error {
	if v := m.view.Load(); v.role == following && m.calls.TaskRuns(c.Epoch) {
		m.view.Update(func(v *view) { v.assignment = c })
		return nil
	}
	m.endRole()
	if err := m.record(func(l *ledger) { l.follow(c, m.opts.Guarantees.Volatile) }); err != nil {
		return err
	}
	if m.view.Load().running() {
		// A server that loads its data may not answer for minutes. The task detaches it before it does anything else.
		detaching, cancel := context.WithTimeout(ctx, detachTimeout)
		defer cancel()
		_ = m.ensureDetached(detaching)
	}
	m.startRole(following, c, (&follower{copy: m}).run)
	return nil
}

// follower is the task of a copy that follows. It restarts a server that has exited. It asks one that hangs or is unfit
// to exit, but never kills it, because no client waits for it, and it may have the last copy of some writes.
type follower struct {
	copy *managedCopy
	// goal is the first position that the leader has reported since the server's data has last changed unexpectedly.
	goal         *shard.Position
	failedStarts int           // servers in a row that have exited without an answer
	counted      serverProcess // the latest server whose exit was counted
	hang         hangWatch
}

func (f *follower) run(ctx context.Context) error {
	m := f.copy
	var stuckSince time.Time
	for healthyAt := time.Now(); ; {
		streaming, err := f.step(ctx)
		if tasks.IsRefusal(err) {
			return err
		}
		if err != nil {
			m.view.Update(func(v *view) { v.leaderSeenAt = time.Time{} })
		}
		m.view.Update(func(v *view) {
			if !v.seemsStuck(streaming, err) {
				stuckSince = time.Time{}
			} else if stuckSince.IsZero() {
				stuckSince = time.Now()
			}
			v.outage.isStuck = !stuckSince.IsZero() && time.Since(stuckSince) > hungFactor*m.cfg.UnresponsiveAfter
		})
		pause := tasks.UntilMultiple(followInterval)
		switch {
		case ctx.Err() != nil:
		case streaming:
			healthyAt = time.Now()
			m.warnings.Clear(topicFollow)
		case time.Since(healthyAt) <= m.cfg.UnresponsiveAfter:
			pause = tasks.PollInterval(healthyAt)
		case err != nil:
			m.warnings.Setf(topicFollow, "the copy does not follow its leader: %v", err)
		case time.Since(healthyAt) > connectWithin && !m.view.Load().seen.Cloning: // it remains while the server clones
			m.warnings.Setf(topicFollow, "the server does not replicate from its leader: see %s, and the leader's log",
				m.logFile)
		}
		if err := m.pause(ctx, pause); err != nil {
			return err
		}
	}
}

// seemsStuck reports whether a follower fails to replicate through its own fault, given the result of a step. After
// most errors the leader may be at fault, and a failover must then find the follower fit. If the leader serves, Cairn
// notices that the follower lags.
func (v view) seemsStuck(streaming bool, err error) bool {
	isWaiting := v.seen.Cloning || slices.ContainsFunc(v.seen.Conditions, shard.Condition.IsWork)
	return !streaming && !isWaiting && v.assignment.Mode.Upstream == "" && (err == nil || v.outage.cannotSave)
}

// step makes the server follow the leader, and reports whether it streams.
func (f *follower) step(ctx context.Context) (streaming bool, _ error) {
	m := f.copy
	if err := f.ensureRunning(ctx); err != nil {
		return false, err
	}
	before := m.view.Load()
	o, err := f.observe(ctx)
	if err != nil {
		f.hang.onSilence(ctx, m)
		return false, err
	}
	f.hang = hangWatch{}
	if !before.ledger.RolledBack && m.view.Load().ledger.RolledBack {
		f.goal = nil
	}
	if o.Upstream.Running != before.seen.Upstream.Running {
		m.notify()
	}
	if o.Cloning && before.ledger.New {
		if err := m.stopIfDiskFills(ctx, before); err != nil {
			return false, err
		}
	}
	leaderAt, err := before.driver.Follow(ctx, before.assignment, o.Position)
	m.endWork()
	if err != nil {
		return false, err
	}
	if f.goal == nil {
		f.goal = &leaderAt
	}
	caughtUp := o.Streaming && !o.PositionLost && o.Position.Compare(*f.goal) >= 0
	m.view.Update(func(v *view) {
		if caughtUp {
			v.ledger.catchUp()
		}
		v.ledger.hearLeader(leaderAt)
		v.outage.cannotSave = false
		v.leaderAt = leaderAt
		v.leaderSeenAt = time.Now()
	})
	if caughtUp {
		m.label(datadir.Redundant)
	}
	if caughtUp && (before.ledger.New || before.ledger.RolledBack) {
		m.log.Info("the copy has caught up", "epoch", before.assignment.Epoch)
		m.notify()
	}
	if caughtUp && o.NeedsRestart && !before.ledger.Paused && !m.defersRestarts.Load() {
		m.log.Info("restarting the server, to put its settings in force")
		return false, m.stop(ctx)
	}
	if m.disks.Check() == nil && m.restart.isDue(time.Now(), m.view.Load(), hungFactor*m.cfg.UnresponsiveAfter) {
		m.log.Warn("restarting the server", "reason", m.conditions(m.view.Load()).Reason(shard.Unfit))
		return false, m.stop(ctx)
	}
	return o.Streaming, nil
}

func (f *follower) ensureRunning(ctx context.Context) error {
	m := f.copy
	v := m.view.Load()
	if v.running() {
		if err := m.stopIfCovered(ctx); err != nil {
			return err
		}
		v = m.view.Load()
	}
	if v.running() {
		return nil
	}
	f.goal = nil
	if v.process != nil && v.process != f.counted && !v.ledger.Orderly && !v.ledger.Paused {
		m.log.Warn("restarting the server", "reason", m.exitError())
		f.counted = v.process
		f.failedStarts++
		if !v.seenAt.IsZero() {
			f.failedStarts = 0
			cause := v.process.Err()
			m.view.Update(func(v *view) { v.outage.onCrash(time.Now(), cause) })
		}
	}
	var err error
	if f.failedStarts > maxFailedStarts {
		err = tasks.Refuse("the server does not start: %w: remove that cause, or if the data is damaged, "+
			"run cairn shard rebuild %s --node NODE --wait", v.process.Err(), m.name)
	} else {
		err = m.ensureRunning(ctx)
	}
	if err != nil && ctx.Err() == nil && !errors.Is(err, errPaused) {
		m.view.Update(func(v *view) { v.outage.reason = err.Error() })
	}
	m.notifyOfChanges()
	return err
}

func (f *follower) observe(ctx context.Context) (Observation, error) {
	ctx, cancel := context.WithTimeout(ctx, f.copy.cfg.UnresponsiveAfter)
	defer cancel()
	if err := f.copy.ensureDetached(ctx); err != nil {
		return Observation{}, err
	}
	return f.copy.refresh(ctx)
}
