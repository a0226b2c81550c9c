package rebuild

import (
	"context"
	"os"
	"os/exec"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// This file keeps the tools of a clone within the limit that Cairn sets for copying.

// awaitCopyRate returns the present limit, in bytes per second. An agent that has just started waits for its node to
// send the limit, because a small clone could otherwise end before that.
func (r *Rebuilder) awaitCopyRate(ctx context.Context) (rate int64, _ error) {
	err := tasks.Poll(ctx, func() (bool, error) {
		var known bool
		rate, known = r.local.Machine().Throttle.Limit()
		return known || time.Since(r.started) > copyRateWait, nil
	})
	return rate, err
}

// paceBaseBackup calls run with a server whose programs are paced. Only the parent process of pg_basebackup is
// suspended. Its child must keep streaming the WAL, or wal_sender_timeout would end the clone. That WAL piles up in the
// new directory, so the pacing ends when it has taken half of the room for it.
func (r *Rebuilder) paceBaseBackup(ctx context.Context, to server.Server, run func(server.Server) error) error {
	room := r.roomForWAL()
	var isUrgent atomic.Bool
	isUrgent.Store(r.clones.wasUrgent)
	defer func() { r.clones.wasUrgent = isUrgent.Load() }()
	to.Runner = r.runner(process.Transfer{MayWait: func() bool { return !isUrgent.Load() }})
	checkWAL := func() error {
		if bytes := walBytes(to); bytes > room/2 && !isUrgent.Swap(true) {
			r.local.Log().Info("cloning at full speed, because new WAL fills the disk", "bytes", bytes, "room", room)
		}
		return nil
	}
	return tasks.RunWatched(ctx, tasks.UpkeepInterval, checkWAL, func(context.Context) error { return run(to) })
}

func walBytes(s server.Server) (total int64) {
	files, _ := os.ReadDir(s.Path("pg_wal")) // the tool may not have created it yet
	for _, file := range files {
		if info, err := file.Info(); err == nil { // the tool renames each segment that is complete
			total += info.Size()
		}
	}
	return total
}

// roomForWAL returns how much WAL a clone can receive. The WAL arrives on the data disk, and moves to wal_directory.
func (r *Rebuilder) roomForWAL() int64 {
	var disk syscall.Statfs_t
	if dir := r.local.Machine().Cfg.WALDirectory; dir != "" && syscall.Statfs(dir, &disk) == nil {
		return min(r.spareBytes, int64(disk.Bavail)*int64(disk.Bsize))
	}
	return r.spareBytes
}

// paceRestore calls restore with a runner that paces all processes of the backup tool. No WAL piles up for a restore,
// because the archive has it. It reports its progress to the primary, so that a slow restore does not seem stalled.
func (r *Rebuilder) paceRestore(ctx context.Context, b backup.Backup, restore func(backup.Runner) error) error {
	total := b.Bytes
	if total == 0 {
		err := r.leader.Session.Conn.QueryRow(ctx, sqlDatabaseBytes).Scan(&total)
		if err != nil {
			return err
		}
	}
	var written atomic.Int64
	var primary *pgx.Conn
	defer func() {
		if primary != nil {
			_ = primary.Close(ctx) // the notice ends with the session anyway
		}
	}()
	post := func() error { // the restore continues without the primary
		if primary == nil || primary.IsClosed() {
			primary, _ = r.leader.Session.Open(ctx)
		}
		if primary != nil {
			_ = session.CloneRunning.Post(ctx, primary, r.copy.Replica, max(total-written.Load(), 1))
		}
		return nil
	}
	return tasks.RunWatched(ctx, tasks.UpkeepInterval, post, func(context.Context) error {
		return restore(r.runner(process.Transfer{Group: true, OnProgress: written.Store}))
	})
}

func (r *Rebuilder) runner(transfer process.Transfer) func(*exec.Cmd) error {
	transfer.OnUnpaced = func(err error) { r.local.Log().Warn("the clone ignores snapshot_rate", "error", err) }
	return func(cmd *exec.Cmd) error { return r.local.Machine().Throttle.Run(cmd, transfer) }
}
