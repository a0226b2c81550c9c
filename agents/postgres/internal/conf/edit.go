package conf

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/google/renameio/v2"

	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// EditFile replaces a file that others write too with the result of edit. A missing file counts as empty. An
// operator's editor shares no lock with the agent, and neither does ALTER SYSTEM on a server without the module. The
// later writer would undo the change of the earlier one. So if another writer is at work, an urgent edit waits for up
// to otherWriterWait, and any other edit is left to the next upkeep.
func EditFile(path string, urgent bool, edit func(old string) string) (changed bool, err error) {
	start := time.Now()
	err = tasks.Poll(context.Background(), func() (done bool, _ error) {
		content, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return false, err
		}
		old := string(content)
		mayProceed := func() bool { return urgent && time.Since(start) > otherWriterWait || !isAltered(path, old) }
		if !mayProceed() {
			return !urgent, nil
		}
		next := edit(old)
		if next == old {
			return true, nil
		}
		changed, err = replaceFileIf(path, next, mayProceed)
		return changed || !urgent, err
	})
	return changed, err
}

// isAltered reports whether a file no longer has the content old, or is about to be replaced by a temporary file such
// as that of ALTER SYSTEM.
func isAltered(path, old string) bool {
	if tmp, err := os.Stat(path + ".tmp"); err == nil && time.Since(tmp.ModTime()).Abs() < otherWriterAge {
		return true
	}
	now, _ := os.ReadFile(path)
	return string(now) != old
}

// replaceFileIf is like disk.WriteFile, but checks a condition after the slow sync, just before the rename.
func replaceFileIf(path, content string, condition func() bool) (replaced bool, _ error) {
	dir := filepath.Dir(path)
	tmp, err := renameio.NewPendingFile(path, renameio.WithTempDir(dir), renameio.WithPermissions(0o600),
		renameio.WithExistingPermissions())
	if err != nil {
		return false, err
	}
	defer func() { _ = tmp.Cleanup() }()
	_, err = tmp.WriteString(content)
	if err := errors.Join(err, tmp.Sync()); err != nil || !condition() {
		return false, err
	}
	if err := os.Rename(tmp.Name(), path); err != nil { // CloseAtomicallyReplace would sync again
		return false, err
	}
	return true, disk.SyncDir(dir)
}
