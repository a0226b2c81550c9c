// Package platform holds what differs between operating systems, so that other packages need no build constraints.
//
// Linux is the system for production. macOS runs nodes for development. Windows runs only clients: the functions that
// only a node needs exist there so that the cairn command compiles, and CheckNode keeps them from being called.
//
// The tests run only on Linux, so keep the files of the other systems small.
//
// # Open files
//
// A FileTable keeps incoming connections from taking the file descriptors that the rest of a process needs.
//
// A server cannot know who is connecting, so it must not stop accepting at a limit: that would shut out other nodes and
// health checks along with the clients. Instead, it closes a spare connection to make room for each new one.
package platform

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
)

// ErrLocked is returned by TryLock if the lock is held through another open file.
var ErrLocked = errors.New("already locked")

// Disk describes a file system.
type Disk struct {
	// ID has the number of the device, which is the same in all containers of a machine.
	ID string
	// Used and Total are in bytes. Like df, Total leaves out the free space that only root may use.
	Used, Total uint64
}

// SyncDir makes the entries of a directory durable. It does nothing on Windows, which cannot sync a directory.
func SyncDir(path string) error {
	if runtime.GOOS == "windows" {
		return nil
	}
	dir, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// MkdirAll is like os.MkdirAll, but the directories that it creates survive a loss of power.
func MkdirAll(path string, perm os.FileMode) error {
	path = filepath.Clean(path)
	parent := filepath.Dir(path)
	if _, err := os.Stat(path); !errors.Is(err, os.ErrNotExist) || parent == path {
		return os.MkdirAll(path, perm) // reports a file that is in the way
	}
	if err := MkdirAll(parent, perm); err != nil {
		return err
	}
	if err := os.MkdirAll(path, perm); err != nil {
		return err
	}
	return SyncDir(parent)
}

// WithShortPath calls use with a path of dir that is short enough for the address of a Unix socket. The path is valid
// until use returns.
func WithShortPath(dir string, use func(short string) error) error {
	if runtime.GOOS != "linux" {
		return withSymlink(dir, use)
	}
	f, err := os.Open(dir) // unlike a link, a descriptor needs no writable temporary directory
	if err != nil {
		return err
	}
	defer f.Close()
	return use(fmt.Sprint("/proc/self/fd/", f.Fd()))
}

func withSymlink(dir string, use func(short string) error) error {
	target, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	temp, err := os.MkdirTemp("", "cairn-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(temp)
	link := filepath.Join(temp, "dir")
	if err := os.Symlink(target, link); err != nil {
		return err
	}
	return use(link)
}
