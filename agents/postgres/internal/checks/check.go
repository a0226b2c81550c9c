package checks

import (
	"context"
	"errors"
	"slices"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Check is shard.Checker.Check. It logs in again, repeats the checks for a takeover, and syncs a write on the disks of
// the data and of the WAL. It may wait for a disk that hangs.
func (w *Watcher) Check(ctx context.Context) (shard.Conditions, error) {
	c := w.local.LatestCopy()
	if c == nil || w.local.State().Phase != durable.Whole {
		return w.local.Conditions().With("incomplete", shard.Unfit, "the copy is not complete, or does not follow"), nil
	}
	ctx, cancel := context.WithTimeout(ctx, server.InspectTimeout)
	defer cancel()
	i := &inspector{local: w.local, archive: w.archive, watcher: w, copy: *c, replayChecked: true}
	i.session.Open = w.local.Dialer().ConnectWithLockTimeout
	defer i.session.Close()
	conn, err := i.session.Get(ctx)
	var obstacle string
	if err == nil {
		obstacle, err = i.findObstacles(ctx, conn)
	}
	found := w.local.Conditions()
	if err != nil {
		return found.With("unreachable", shard.Unfit, "the agent cannot query the server: "+err.Error()), nil
	}
	found = slices.DeleteFunc(found, func(c shard.Condition) bool { return c.Kind == string(local.TopicObstacle) })
	found = found.With(string(local.TopicObstacle), shard.Unfit, obstacle)
	s := w.local.Server()
	if err := errors.Join(disk.CheckWrite(s.Data), disk.CheckWrite(s.Path("pg_wal"))); err != nil {
		found = found.With("write", shard.Unfit, "a test write has failed: "+err.Error())
	}
	return found, nil
}
