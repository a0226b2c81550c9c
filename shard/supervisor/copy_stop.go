package supervisor

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// This file ends the server of a copy. A server may first have to save all its data, which can take hours.

var errSaveStalled = errors.New("its files have not grown for " + shutdownTimeout.String())

// closeUnlessStalled is close, but gives up after shutdownTimeout without progress.
func (m *managedCopy) closeUnlessStalled(ctx context.Context) error {
	var done int64
	advancedAt := time.Now()
	return tasks.RunWatched(ctx, tasks.UpkeepInterval, func() error {
		if now := m.view.Load().work.Done; now != done {
			done, advancedAt = now, time.Now()
		} else if time.Since(advancedAt) >= shutdownTimeout {
			return errSaveStalled
		}
		return nil
	}, m.close)
}

// stop asks the server to exit, and waits for that. It stores the final position, so that the next server can show
// that it has all the data. If ctx ends first, the server is left running.
func (m *managedCopy) stop(ctx context.Context) error {
	v := m.view.Load()
	if !v.running() {
		return nil
	}
	asking, cancel := context.WithTimeout(ctx, m.cfg.UnresponsiveAfter)
	defer cancel()
	m.detachedAt = 0
	unknown := m.ensureDetached(asking)
	if unknown == nil {
		_, unknown = m.observe(asking)
	}
	m.log.Info("stopping the server", "pid", v.process.PID())
	defer m.warnings.Clear(topicStop)
	defer m.reportSaving(ctx)()
	for v.running() { // a server that cannot save its data ignores the request, so it is repeated
		waiting, cancel := context.WithTimeout(ctx, m.cfg.UnresponsiveAfter)
		err := v.process.Stop(waiting, neverKill)
		cancel()
		if ctx.Err() != nil {
			return ctx.Err()
		} else if err != nil {
			m.warnings.Setf(topicStop, "the server was asked to exit, and has not saved its data yet: see %s",
				m.logFile)
		}
	}
	return m.record(func(l *ledger) { l.Orderly = unknown == nil && v.process.Succeeded() })
}

// restartIfAlone stops a server that needs a restart, if it is the only voter. It will never be a follower, which is
// when other servers restart.
func (m *managedCopy) restartIfAlone(ctx context.Context) error {
	v := m.view.Load()
	isOtherVoter := func(member shard.Member) bool { return member.Voter && member.Replica != v.assignment.Replica }
	members := v.assignment.Members
	if !v.seen.NeedsRestart || v.ledger.Paused || len(members) == 0 || slices.ContainsFunc(members, isOtherVoter) {
		return nil
	}
	m.log.Info("restarting the server, to put its settings in force")
	return m.stop(ctx)
}

// reportSaving reports the growth of the data directory as progress, until end is called. Only new highs count, because
// a server that cannot save its data writes the same file again and again.
func (m *managedCopy) reportSaving(ctx context.Context) (end func()) {
	ctx, cancel := context.WithCancel(ctx)
	go func() { // nothing waits for it, because the disk may hang
		for highest := m.data.Size(ctx); tasks.Wait(ctx, tasks.UpkeepInterval) == nil; {
			size := m.data.Size(ctx)
			if size <= highest {
				continue
			}
			highest = size
			m.view.Update(func(v *view) {
				if ctx.Err() == nil {
					v.work = Progress{Done: size}.describe("saving", "the server saves its data before it exits")
				}
			})
			m.notifyOfChanges()
		}
	}()
	return func() {
		cancel()
		m.endWork()
	}
}

func (m *managedCopy) kill(ctx context.Context) error {
	p := m.view.Load().process
	if p == nil {
		return nil
	}
	return p.Stop(ctx, 0 /* limit */)
}
