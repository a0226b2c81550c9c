package rebuild

import (
	"context"
	"path/filepath"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// guardDisks runs a clone, and cancels it before it fills a disk that other servers may need. The check before the
// clone is not enough, because the database may grow, and others may take the room.
func (r *Rebuilder) guardDisks(ctx context.Context, all []local.Tablespace, clone func(context.Context) error) error {
	dirs := []string{filepath.Dir(r.local.Server().RealPath())}
	for _, t := range all {
		dirs = append(dirs, t.Local)
	}
	ctx, cancel := context.WithCancel(ctx)
	fullDir := make(chan string)
	go func() {
		dir := disk.Guard(ctx, func() []disk.Space { return disk.Measure(dirs, disk.CloneReserve) })
		cancel()
		fullDir <- dir
	}()
	err := clone(ctx)
	cancel()
	if dir := <-fullDir; dir != "" && err != nil {
		r.clones.filledDisk = true
		return tasks.Refuse("the clone would fill the disk of %s: make room", dir)
	}
	return err
}
