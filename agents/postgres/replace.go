package postgres

import (
	"context"

	"github.com/cairndb/cairn/shard"
)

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
	if m, err := a.copyOf(id); err != nil || m.local.State().Lineage == l.ID {
		return err
	}
	return a.call(ctx, id, e, func(ctx context.Context, m *managedCopy) error {
		switched, err := m.replacer.SwitchLineage(ctx, e, l)
		if switched {
			m.follower.ForgetClones()
		}
		return err
	})
}
