package supervisor

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/google/renameio/v2"

	"github.com/cairndb/cairn/internal/platform"
)

// WriteFile replaces a file atomically and durably, unless it has that content already.
func WriteFile(path, content string) (changed bool, err error) {
	if old, err := os.ReadFile(path); err == nil && string(old) == content {
		return false, nil
	}
	if err := platform.WriteFile(path, []byte(content), 0o600); err != nil {
		return false, err
	}
	return true, nil
}

// Exists returns false only if a file is known to be missing, and true after any other error.
func Exists(path string) bool {
	_, err := os.Stat(path)
	return !errors.Is(err, fs.ErrNotExist)
}

// IsEmpty reports whether a directory is missing or has no entries.
func IsEmpty(dir string) bool {
	entries, err := os.ReadDir(dir)
	return len(entries) == 0 && (err == nil || errors.Is(err, fs.ErrNotExist))
}

// CopyFile copies a file that fits into memory, atomically and durably.
func CopyFile(from, to string) error {
	data, err := os.ReadFile(from)
	if err == nil {
		_, err = WriteFile(to, string(data))
	}
	return err
}

// EditFile replaces a file that others write too with the result of edit. A missing file counts as empty. An
// operator's editor shares no lock with the agent, and neither does ALTER SYSTEM on a server without the module. The
// later writer would undo the change of the earlier one. So if another writer is at work, an urgent edit waits for up
// to otherWriterWait, and any other edit is left to the next upkeep.
func EditFile(path string, urgent bool, edit func(old string) string) (changed bool, err error) {
	start := time.Now()
	err = Poll(context.Background(), func() (done bool, _ error) {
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

// replaceFileIf is like WriteFile, but checks a condition after the slow sync, just before the rename.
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
	return true, platform.SyncDir(dir)
}

// IsPublic reports whether a file exists, and every account may read it.
func IsPublic(path string) bool {
	if path == "" {
		return false
	}
	path, err := filepath.EvalSymlinks(path)
	if err != nil {
		return false
	}
	for needed := os.FileMode(0o004); ; needed, path = 0o001, filepath.Dir(path) {
		if info, err := os.Stat(path); err != nil || info.Mode()&needed == 0 {
			return false
		} else if path == filepath.Dir(path) {
			return true
		}
	}
}
