package checks

import (
	"cmp"
	"context"
	"path/filepath"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// measure runs until ctx ends. It regularly measures the size of the copy, updates the warnings about its files and
// processes, and rotates the server's log.
func (w *Watcher) measure(ctx context.Context) {
	// The first pauses are short, because a new copy grows.
	for interval := tasks.Tick; ; interval = tasks.NextPause(interval, tasks.Tick, measureInterval) {
		hadData := w.local.State().HasData()
		bytes, unreadable, full := int64(0), "", ""
		needs := map[shard.Use]int64{shard.UseWAL: w.local.WALNeed()}
		for i, dir := range append([]string{w.local.Server().RealPath()}, w.local.Server().TablespaceDirs()...) {
			n, path := server.WalkFiles(ctx, dir)
			if i == 0 {
				needs[shard.UseData] = n
			} else {
				needs[local.TablespaceUse(filepath.Dir(dir))] = n
			}
			bytes += n
			unreadable = cmp.Or(unreadable, path)
			full = cmp.Or(full, server.CheckDisk(dir))
		}
		if ctx.Err() != nil {
			return
		}
		w.local.Observe(func(o *local.Observation) {
			o.Bytes, o.Usage.Needs = bytes, needs
			o.Usage.CopyTime = w.local.Machine().CloneTime(bytes)
		})
		w.local.Warnings().Set(local.TopicDisk, cmp.Or(full, server.CheckDisk(w.local.Server().Path("pg_wal"))))
		if unreadable == "" {
			w.local.Warnings().Clear(local.TopicUnreadable)
		} else {
			w.local.Warnings().Setf(local.TopicUnreadable, "the server cannot read %s, so clones and rewinds fail: "+
				"move it away, or give it to the user %s",
				unreadable, w.local.Machine().Account.Superuser)
		}
		w.local.Warnings().Set(local.TopicSecrets, w.local.Config().ExposedSecrets(w.local.Machine().Account.Superuser))
		w.local.Warnings().Set(local.TopicStopped, w.local.Server().CheckProcesses())
		if err := w.archive.ReviewDamage(ctx); err != nil && ctx.Err() == nil {
			w.local.Log().Warn("cannot check the pages that were damaged", "error", err)
		}
		if err := process.RotateLog(w.local.Server().LogFile); err != nil {
			w.local.Log().Warn("cannot rotate the server's log", "error", err)
		}
		// The end of a clone ends the pause, so that a new standby does not report the size of an empty directory.
		for start := time.Now(); time.Since(start) < interval && w.local.State().HasData() == hadData; {
			if tasks.Wait(ctx, tasks.Aligned(tasks.Tick)) != nil {
				return
			}
		}
	}
}
