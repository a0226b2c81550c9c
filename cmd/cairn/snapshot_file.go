package main

import (
	"errors"
	"fmt"
	"os"
	"runtime"

	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/node/maintenance"
)

// writeSnapshot writes a temporary file, syncs it, and then renames it to path.
func writeSnapshot(path string, write func(*os.File) error) error {
	part := path + ".part"
	unlock, err := lockPart(part)
	if err != nil {
		return err
	}
	defer unlock()
	f, err := createPart(part)
	if err != nil {
		return err
	}
	defer os.Remove(part) // no effect after the rename
	defer f.Close()
	if err := write(f); err != nil {
		return err
	}
	if err := errors.Join(f.Sync(), f.Close()); err != nil { // Windows cannot rename an open file
		return err
	}
	return maintenance.PlaceSnapshot(part, path)
}

// createPart creates a temporary file whose name another user can foresee. It replaces a link instead of following it.
func createPart(part string) (*os.File, error) {
	_ = os.Remove(part) // if it remains, the file cannot be created
	return os.OpenFile(part, os.O_CREATE|os.O_EXCL|os.O_RDWR, 0o600)
}

// lockPart keeps other commands from writing the temporary file part. It locks a separate file, because bbolt locks the
// snapshot itself while writing it, and because a locked file cannot be read on an SMB share. If the file system does
// not support locks, lockPart succeeds without one.
func lockPart(part string) (unlock func(), err error) {
	name := part + ".lock"
	f, err := os.OpenFile(name, os.O_CREATE|os.O_RDWR|platform.NoFollow, 0o600)
	if err != nil {
		return nil, err
	}
	busy := errors.Is(platform.TryLock(f), platform.ErrLocked)
	opened, _ := f.Stat() // after an error, SameFile is false
	named, _ := os.Stat(name)
	if busy || !os.SameFile(opened, named) { // the previous holder may have removed the file since it was opened
		_ = f.Close()
		return nil, fmt.Errorf("another command is writing %s: wait for it, or give another name", part)
	}
	return func() {
		_ = os.Remove(name) // a leftover is harmless
		_ = f.Close()
		if runtime.GOOS == "windows" {
			_ = os.Remove(name) // Windows removes a file only if no process has it open
		}
	}, nil
}
