package postgres

import (
	"context"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/supervisor"
	"github.com/cairndb/cairn/shard"
)

// BackUp implements shard.Archiver.
func (a *Agent) BackUp(ctx context.Context, id shard.ID, e shard.Epoch, incremental bool) error {
	m, err := a.copyOf(id)
	if err != nil {
		return err
	}
	return m.archive.BackUp(ctx, e, incremental)
}

// ListBackups implements shard.Archiver.
func (a *Agent) ListBackups(ctx context.Context, id shard.ID) ([]shard.Backup, error) {
	m, err := a.copyOf(id)
	if err != nil {
		return nil, err
	}
	return m.archive.ListBackups(ctx)
}

// drainSpools archives the spooled segments of all copies, including dropped ones, until ctx ends.
func (a *Agent) drainSpools(ctx context.Context) {
	for supervisor.Wait(ctx, archive.ArchiveRetryInterval) == nil {
		for _, m := range a.allCopies() {
			m.archive.DrainSpool(ctx)
		}
	}
}

// Replace implements shard.Replacer.
func (a *Agent) Replace(ctx context.Context, r shard.Replacement) (shard.Progress, error) {
	m, err := a.copyOf(r.Shard)
	if err != nil {
		return shard.Progress{}, err
	}
	return m.replacer.Poll(ctx, r)
}

// Discard implements shard.Replacer.
func (a *Agent) Discard(ctx context.Context, id shard.ID, replacement uint64) error {
	m, err := a.copyOf(id)
	if err != nil {
		return err
	}
	return m.replacer.Discard(ctx, replacement)
}

// Switch implements shard.Replacer.
func (a *Agent) Switch(ctx context.Context, id shard.ID, e shard.Epoch, l shard.Lineage) error {
	if m, err := a.copyOf(id); err != nil || m.local.State.Load().Lineage == l.ID {
		return err
	}
	return a.call(ctx, id, e, func(ctx context.Context, m *managedCopy) error {
		if m.local.State.Load().Lineage == l.ID {
			return nil
		}
		if err := m.replacer.SwitchLineage(ctx, e, l); err != nil {
			return err
		}
		m.follower.ForgetClones()
		return nil
	})
}
