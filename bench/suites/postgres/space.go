package postgres

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/cairndb/cairn/bench/load"
)

// walBytes bounds the WAL of one copy: what it keeps for the other copy, and what it writes until the next checkpoint.
const walBytes = 2 << 30

// checkSpace returns an error unless a directory has room for two copies with their WAL. A further fifth of the
// database's size covers the indexes and the repository.
func checkSpace(dir string, tables int) error {
	var disk syscall.Statfs_t
	if err := syscall.Statfs(dir, &disk); err != nil {
		return fmt.Errorf("check the space in %s: %w", dir, err)
	}
	size := int64(tables) * tableBytes
	if needed, free := 2*(size+walBytes)+size/5, int64(disk.Bavail)*int64(disk.Bsize); free < needed {
		return fmt.Errorf("the suite needs %d MiB in %s, and %d MiB are free: lower --mebibytes, or set TMPDIR",
			needed>>20, dir, free>>20)
	}
	return nil
}

// watchDiskUsage measures a directory every two seconds. The returned function stops that, and returns the maximum.
func watchDiskUsage(ctx context.Context, dir string) (peak func() int64) {
	ctx, stop := context.WithCancel(ctx)
	result := make(chan int64)
	go func() {
		var highest int64
		for load.Sleep(ctx, 2*time.Second) == nil {
			highest = max(highest, diskUsage(dir))
		}
		result <- highest
	}()
	return func() int64 {
		stop()
		return <-result
	}
}

// diskUsage ignores errors, because the servers delete files all the time.
func diskUsage(dir string) (bytes int64) {
	_ = filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		if err == nil {
			bytes += info.Size()
		}
		return nil
	})
	return bytes
}

// removeAll deletes the directories that match a pattern.
func removeAll(pattern string) error {
	paths, err := filepath.Glob(pattern)
	for _, path := range paths {
		err = errors.Join(err, os.RemoveAll(path))
	}
	return err
}
