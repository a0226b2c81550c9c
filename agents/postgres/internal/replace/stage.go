package replace

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// stage is the place beside a copy's present data in which a replacement builds new data.
type stage struct{ local *local.Instance }

// server returns the server on the staged data.
func (s stage) server() server.Server {
	staged := s.local.Server().At(s.local.Server().RealPath() + local.StagedSuffix)
	staged.LogFile = filepath.Join(s.local.Dir(), "staged.log")
	return staged
}

// remove deletes the staged data and its tablespaces.
func (s stage) remove(ctx context.Context) error {
	staged := s.server()
	if err := staged.Kill(ctx); err != nil {
		return err
	}
	_ = os.Chmod(staged.Path("pg_tblspc"), 0o700) // an interrupted restore leaves it read-only
	return s.local.Dirs().RemoveSibling(local.StagedSuffix)
}

// removeDiscarded deletes staged data that is no longer needed, and then forgets it. It continues after ctx has ended,
// because any later task, even a dry run, ends ctx.
func (s stage) removeDiscarded(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), server.StopTimeout)
	defer cancel()
	err := s.remove(ctx)
	if err == nil {
		err = s.local.Record(durable.StagingRemoved{})
	}
	if err != nil {
		s.local.Log().Warn("cannot delete the staged data", "path", s.server().Data, "error", err)
	}
}

// reclaimData makes the present data a stopped standby again, wherever pg_upgrade has ended. That program runs a
// primary on the data, and then renames the control file. reclaimData does nothing outside of an upgrade.
func (s stage) reclaimData(ctx context.Context) error {
	if st := s.local.State(); !st.Staged.Linked || !st.HasData() {
		return nil
	}
	if err := errors.Join(s.server().Kill(ctx), s.local.Server().Kill(ctx)); err != nil || s.local.Dirs().DataIsGone() {
		return err
	}
	if control := s.local.Server().Path("global", "pg_control"); !disk.Exists(control) {
		if err := os.Rename(control+".old", control); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return errors.Join(disk.SyncDir(s.local.Server().Path("global")), s.local.Server().MarkStandby())
}

// removeCheckData deletes the database of a check, even if ctx has ended.
func (s stage) removeCheckData(ctx context.Context) error {
	trial := s.local.Server().At(s.local.Server().RealPath() + checkSuffix)
	if !disk.Exists(trial.Data) {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), server.StopTimeout)
	defer cancel()
	return errors.Join(trial.Stop(ctx), datadir.RemoveScratch(trial.Data))
}
