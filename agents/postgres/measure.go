package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"syscall"
	"time"
)

// measure runs until ctx ends. It regularly measures the size of the copy, updates the warnings about its files and
// processes, and rotates the server's log.
func (w *watcher) measure(ctx context.Context) {
	for interval := tick; ; interval = min(2*interval, measureInterval) { // a new copy grows at first
		hadData := w.local.state.Load().hasData()
		bytes, unreadable, full := int64(0), "", ""
		for _, dir := range append([]string{w.local.server.realPath()}, w.local.server.tablespaceDirs()...) {
			n, path := walkFiles(ctx, dir)
			bytes = bytes + n
			unreadable = cmp.Or(unreadable, path)
			full = cmp.Or(full, checkDisk(dir))
		}
		if ctx.Err() != nil {
			return
		}
		w.local.observed.update(func(o *observation) { o.Bytes, o.CopyTime = bytes, w.local.machine.cloneTime(bytes) })
		w.local.warnings.set(topicDisk, cmp.Or(full, checkDisk(w.local.server.path("pg_wal"))))
		if unreadable == "" {
			w.local.warnings.clear(topicUnreadable)
		} else {
			w.local.warnings.setf(topicUnreadable, "the server cannot read %s, so clones and rewinds fail: "+
				"move it away, or give it to the user %s",
				unreadable, w.local.account.superuser)
		}
		w.local.warnings.set(topicSecrets, w.local.cfg.exposedSecrets())
		w.local.warnings.set(topicStopped, w.local.server.checkProcesses())
		if err := w.local.server.rotateLog(); err != nil {
			w.local.log.Warn("cannot rotate the server's log", "error", err)
		}
		// The end of a clone ends the pause, so that a new standby does not report the size of an empty directory.
		for start := time.Now(); time.Since(start) < interval && w.local.state.Load().hasData() == hadData; {
			if wait(ctx, tick) != nil {
				return
			}
		}
	}
}

// walkFiles returns the size of a directory without the WAL, and an entry that the agent's user cannot read, if any.
func walkFiles(ctx context.Context, dir string) (bytes int64, unreadable string) {
	const readOK = 4 // R_OK of access(2)
	_ = filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err == nil && e.IsDir() && e.Name() == "pg_wal" {
			return filepath.SkipDir
		}
		if err == nil && e.Type().IsRegular() {
			if info, err := e.Info(); err == nil { // the server may have just deleted the file
				bytes += info.Size()
			}
			err = syscall.Access(path, readOK)
		}
		if errors.Is(err, fs.ErrPermission) {
			unreadable = path
		}
		return ctx.Err()
	})
	return bytes, unreadable
}

func checkDisk(dir string) string {
	var disk syscall.Statfs_t
	if syscall.Statfs(dir, &disk) != nil { // a new copy has no directory yet
		return ""
	}
	return diskWarning(dir, disk.Bavail*uint64(disk.Bsize), disk.Blocks*uint64(disk.Bsize))
}

// diskWarning returns "" if enough bytes are free. The text has no changing numbers, because each new text is logged.
func diskWarning(dir string, free, size uint64) string {
	if limit := diskReserve(size); free < limit {
		return fmt.Sprintf("the disk of %s is almost full (less than %d MiB free): "+
			"make room, but delete nothing in pg_wal", dir, limit>>20)
	}
	return ""
}

// diskReserve returns the free bytes below which a disk of the given size is almost full.
func diskReserve(size uint64) uint64 { return min(lowDiskBytes, size/lowDiskDivisor) }
