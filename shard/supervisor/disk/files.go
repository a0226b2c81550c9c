package disk

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/cairndb/cairn/internal/platform"
)

// WriteFile replaces a file atomically and durably, unless it has that content already. Only its owner
// can read the new file.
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

// CopyFile copies a file, atomically and durably. Only its owner can read the new file.
func CopyFile(from, to string) error {
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	defer source.Close()
	dir := filepath.Dir(to)
	copied, err := os.CreateTemp(dir, "."+filepath.Base(to))
	if err != nil {
		return err
	}
	_, err = io.Copy(copied, source)
	if err = errors.Join(err, copied.Sync(), copied.Close()); err == nil {
		err = os.Rename(copied.Name(), to)
	}
	if err != nil {
		return errors.Join(err, RemoveFile(copied.Name()))
	}
	return SyncDir(dir)
}

// CheckWrite writes a block to the disk of a directory, and syncs it. The file has no name meanwhile, so that neither a
// backup nor a crash can keep it.
func CheckWrite(dir string) error {
	f, err := os.CreateTemp(dir, ".cairn-check")
	if err != nil {
		return err
	}
	removeErr := RemoveFile(f.Name())
	_, err = f.Write(make([]byte, checkBytes))
	return errors.Join(removeErr, err, f.Sync(), f.Close())
}

// SyncDir makes the entries of a directory durable. Call it after you have created, renamed or removed a file.
func SyncDir(dir string) error { return platform.SyncDir(dir) }

// MkdirAll creates a directory and its missing parents durably. Only their owner has access to them.
func MkdirAll(dir string) error { return platform.MkdirAll(dir, 0o700) }

// Overwrite replaces the content of a small file in place, which works even on a full disk.
func Overwrite(f *os.File, content string) error {
	if _, err := f.WriteAt([]byte(content), 0); err != nil {
		return err
	}
	return f.Truncate(int64(len(content)))
}
