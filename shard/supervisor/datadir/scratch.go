package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// This file deletes scratch directories, but never a database. A scratch directory is recognized by its name, such as
// data.cairn-new, so the proof that it is worthless is on the disk. No server may acknowledge a write while its files
// have such a name.

// ScratchSuffix makes any name that of a scratch directory.
const ScratchSuffix = scratchInfix + "tmp"

const (
	scratchInfix = ".cairn-"
	lostAndFound = "lost+found" // belongs to root, in the top directory of a volume
)

// MakeScratch creates a new scratch directory in parent, or in the system's temporary directory if parent is "".
func MakeScratch(parent, purpose string) (string, error) {
	return os.MkdirTemp(parent, purpose+scratchInfix)
}

// RemoveScratch deletes a scratch directory with all its content, if it exists. It refuses a name that does not contain
// ".cairn-", and data that was set aside. To delete a data directory, use Dir.
func RemoveScratch(dir string) error {
	if err := checkScratch(dir); err != nil {
		return err
	}
	return os.RemoveAll(dir)
}

// HasFiles reports whether there is anything but directories below a path, or whether that cannot be found out.
func HasFiles(dir string) bool { return hasFiles(dir, "" /* except */) }

// RemoveEmptyDirs deletes a directory that has no files, however deep its subdirectories are.
func RemoveEmptyDirs(dir string) error {
	return errors.Join(removeEmptyDirsIn(dir), disk.RemoveFile(dir))
}

func checkScratch(dir string) error {
	if name := filepath.Base(dir); !strings.Contains(name, scratchInfix) || IsKept(name) {
		return fmt.Errorf("%s is not a scratch directory, so it was not deleted", dir)
	}
	return nil
}

func hasFiles(dir, except string) bool {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		path := filepath.Join(dir, e.Name())
		if path != except && e.Name() != lostAndFound && (!e.IsDir() || hasFiles(path, except)) {
			return true
		}
	}
	return err != nil && !errors.Is(err, fs.ErrNotExist)
}

// removeEmptyDirsIn deletes the subdirectories of a directory. It fails at the first file.
func removeEmptyDirsIn(dir string) error {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	for _, e := range entries {
		if path := filepath.Join(dir, e.Name()); err == nil && e.Name() != lostAndFound {
			err = errors.Join(removeEmptyDirsIn(path), os.NewSyscallError("rmdir "+path, syscall.Rmdir(path)))
		}
	}
	return err
}
