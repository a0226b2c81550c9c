package replace

import (
	"context"
	"fmt"
	"os/exec"
	"sync"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// This file keeps a restore from filling the disks, which the running server needs too.

// watch runs f, which writes to the staged data, and reports its progress. It cancels f before a disk is full.
func (r *restore) watch(ctx context.Context, f func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var watchers sync.WaitGroup
	var fullDir string
	measure := func() []disk.Space { return disk.Measure(r.stagedDirs(), r.reserve) }
	watchers.Go(func() {
		fullDir = disk.Guard(ctx, measure)
		cancel()
	})
	watchers.Go(func() { // a report measures all files, which takes too long for the guard to wait
		for ctx.Err() == nil {
			r.reportProgress(ctx)
			_ = tasks.Wait(ctx, tasks.UpkeepInterval)
		}
	})
	err := f(ctx)
	cancel()
	watchers.Wait()
	if err != nil && fullDir == "" { // a sentry may have ended f while the agent was paused
		fullDir = disk.Guard(ctx, measure) // ctx has ended, so it looks only once
	}
	if fullDir != "" {
		return noRoomError(fullDir)
	}
	return err
}

// toolRunner returns a runner for the tool that restores a backup, with the given directories for tablespaces.
func (r *restore) toolRunner(tablespaces []string) backup.Runner {
	return func(cmd *exec.Cmd) error {
		s, err := newSentry(r.staged.Data, tablespaces, "KILL")
		if err != nil {
			return err
		}
		defer s.dismiss()
		s.wrap(cmd)
		return cmd.Run()
	}
}

func noRoomError(dir string) error {
	return obstacleError{fmt.Errorf("the restore would fill the disk of %s: make room, and repeat the restore", dir)}
}

func (r *restore) stagedDirs() []string {
	dirs := []string{r.staged.Data}
	for _, l := range r.staged.TablespaceLinks() {
		dirs = append(dirs, l.Location)
	}
	return dirs
}

func (r *restore) reportProgress(ctx context.Context) {
	if r.local.State().Staged.Restore.Backup != "" {
		r.step.report("replaying WAL"+segmentInTitle.FindString(r.staged.StartupProcess().Title), 0, 0)
		return
	}
	restored := min(server.TotalSize(ctx, r.stagedDirs()), r.plan.Bytes)
	r.step.report("restoring backup "+r.plan.Backup, restored, r.plan.Bytes)
}
