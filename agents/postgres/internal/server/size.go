package server

import (
	"context"
	"errors"
	"io/fs"
	"path/filepath"
	"syscall"

	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// WalkFiles returns the size of a directory without the WAL, and an entry that the agent's user cannot read, if any.
func WalkFiles(ctx context.Context, dir string) (bytes int64, unreadable string) {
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

// TotalSize returns the bytes in some directories, without the WAL.
func TotalSize(ctx context.Context, dirs []string) (total int64) {
	for _, dir := range dirs {
		bytes, _ := WalkFiles(ctx, dir)
		total += bytes
	}
	return total
}

// CheckDisk returns a warning if the disk of a directory is almost full, or "".
func CheckDisk(dir string) string {
	if warning := disk.CheckSpace(dir); warning != "" {
		return warning + ", but delete nothing in pg_wal"
	}
	return ""
}

// HasLessSpaceThan reports whether the disk of a directory is known to have fewer free bytes than limit. A file system
// without a size has room.
func HasLessSpaceThan(dir string, limit uint64) bool {
	var volume syscall.Statfs_t
	return syscall.Statfs(dir, &volume) == nil && volume.Blocks > 0 && volume.Bavail*uint64(volume.Bsize) < limit
}
