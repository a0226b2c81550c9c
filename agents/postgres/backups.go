package postgres

import (
	"context"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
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
	for tasks.Wait(ctx, archive.ArchiveRetryInterval) == nil {
		for _, m := range a.allCopies() {
			m.archive.DrainSpool(ctx)
		}
	}
}
