package supervisor

import (
	"context"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Check implements shard.Checker. It asks a follower's server for its position as a leader would, and syncs a write.
func (s *Storage) Check(ctx context.Context, id shard.ID) (shard.Conditions, error) {
	m, err := s.copyOf(id)
	if err != nil {
		return nil, err
	}
	v := m.view.Load()
	if !v.ledger.Exists {
		return nil, fmt.Errorf("this node has no copy of %s", m.name)
	}
	found := slices.Concat(m.conditions(v), s.machine.Conditions())
	if !v.running() {
		return found.With("stopped", shard.Unfit, "the server does not run: see "+m.logFile), nil
	}
	ctx, cancel := context.WithTimeout(ctx, s.cfg.UnresponsiveAfter)
	defer cancel()
	c := v.assignment
	self := slices.IndexFunc(c.Members, func(x shard.Member) bool { return x.Replica == c.Replica })
	if self >= 0 && v.role == following && c.Mode.Upstream == "" && c.Members[self].Endpoint != "" {
		if _, err := v.driver.PositionOf(ctx, c.Members[self]); err != nil {
			found = found.With("unreachable", shard.Unfit, "the server does not answer at its address: "+err.Error())
		}
	}
	err = m.disks.AbandonAfter(ctx, 0 /* limit */, func(context.Context) error {
		return disk.CheckWrite(m.server.DataDir)
	})
	if err != nil {
		found = found.With("write", shard.Unfit, "a test write has failed: "+err.Error())
	}
	return found, nil
}

// conditions returns shard.Status.Conditions. It reads only memory.
func (m *managedCopy) conditions(v view) shard.Conditions {
	all := shard.Failed(v.failure)
	if v.outage.reason != v.failure {
		all = all.With("failed", shard.Down, v.outage.reason)
	}
	switch {
	case !v.running() && v.ledger.Paused && v.role == following:
		all = all.With("stopped", shard.Unfit, errPaused.Error())
	case !v.running():
	case v.outage.loading.Done > 0:
		all = append(all, v.outage.loading.describe("loading", LoadingError{}.Error()))
	case v.seen.Cloning:
		all = append(all, v.seen.Progress.describe("cloning", "the server receives all data"))
	case m.isUnresponsive(v):
		all = all.With("unresponsive", shard.Unfit, m.describeSilence(v))
	}
	if v.seen.Fault != "" && v.seen.Progress != (Progress{}) && !v.seen.Cloning {
		all = append(all, v.seen.Progress.describe("preparing", v.seen.Fault))
	} else {
		all = all.With("refuses-writes", shard.Unfit, v.seen.Fault)
	}
	all = all.With("disk-hung", shard.Unfit, m.disks.Warning())
	for _, c := range m.warnings.Conditions() {
		if c.Kind == string(topicFollow) && v.outage.isStuck {
			c.Effect = shard.Unfit
		}
		all = append(all, c)
	}
	return append(all, v.seen.Conditions...)
}

// notifyOfChanges calls shard.Copy.Notify if the kinds or effects of the conditions have changed.
func (m *managedCopy) notifyOfChanges() {
	changed := false
	m.notified.Update(func(previous *shard.Conditions) {
		present := m.conditions(m.view.Load())
		changed = !present.SameKinds(*previous)
		*previous = present
	})
	if changed {
		m.notify()
	}
}

func (m *managedCopy) describeSilence(v view) string {
	return fmt.Sprintf("the server (pid %d) does not answer: see %s", v.process.PID(), m.logFile)
}

// describe returns the condition of a copy that waits for this work.
func (p Progress) describe(kind, text string) shard.Condition {
	return shard.Condition{Kind: kind, Text: text, Effect: shard.Unfit, Done: max(p.Done, 1), Total: p.Total}
}
