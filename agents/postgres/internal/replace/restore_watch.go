package replace

import (
	"context"
	"fmt"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// This file keeps a restore from filling the disks, which the running server needs too.

// diskSpace describes the file system of a directory, in bytes.
type diskSpace struct {
	dir           string
	free, reserve uint64
}

// watch runs f, which writes to the staged data, and reports its progress. It cancels f before a disk is full.
func (r *restore) watch(ctx context.Context, f func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var watchers sync.WaitGroup
	var noRoom error
	watchers.Go(func() {
		noRoom = guardSpace(ctx, r.measureDisks)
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
	if noRoom != nil {
		return noRoom
	}
	return err
}

// guardSpace returns an error as soon as a disk has less than its reserve, or nil when ctx ends. The less space is
// free, the sooner it looks again.
func guardSpace(ctx context.Context, measure func() []diskSpace) error {
	for {
		pause := maxDiskWatchInterval
		for _, d := range measure() {
			if d.free < d.reserve {
				return noRoomError(d.dir)
			}
			pause = min(pause, time.Duration(d.free/freeBytesPerMillisecond)*time.Millisecond)
		}
		if tasks.Wait(ctx, max(pause, time.Millisecond)) != nil {
			return nil
		}
	}
}

func noRoomError(dir string) error {
	return obstacleError{fmt.Errorf("the restore would fill the disk of %s: make room, and repeat the restore", dir)}
}

// measureDisks omits the directories that the restore has yet to create.
func (r *restore) measureDisks() (all []diskSpace) {
	for _, dir := range r.stagedDirs() {
		var disk syscall.Statfs_t
		if syscall.Statfs(dir, &disk) == nil {
			block := uint64(disk.Bsize)
			all = append(all, diskSpace{dir: dir, free: disk.Bavail * block, reserve: r.reserve(disk.Blocks * block)})
		}
	}
	return all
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
