package disk

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"
)

const groupWrite = 0o020

// RevokeGroupAccess undoes what the kubelet does to a volume for a pod's fsGroup, which is to let the group read and
// write every file. Servers and client libraries refuse keys, password files and data directories with such a mode.
//
// It costs one system call unless the group may write to dir. Otherwise it makes all files and directories below dir
// private that the group may write, except for the given paths. The group keeps the right to read dir itself, whose
// mode changes last, so that the next call continues an interrupted one. Links, sockets and the files of other users
// stay as they are.
func RevokeGroupAccess(dir string, except ...string) error {
	info, err := os.Stat(dir)
	if err != nil || info.Mode()&groupWrite == 0 {
		return ignoreNotExist(err)
	}
	if err := revokeBelow(dir, except); err != nil || !isOwn(info) {
		return err
	}
	return os.Chmod(dir, info.Mode().Perm()&^groupWrite)
}

func revokeBelow(dir string, except []string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		path := filepath.Join(dir, entry.Name())
		if slices.Contains(except, path) || !entry.IsDir() && !entry.Type().IsRegular() {
			continue
		}
		err = errors.Join(err, ignoreNotExist(revoke(path, except))) // a running server deletes files
	}
	return err
}

func revoke(path string, except []string) error {
	info, err := os.Lstat(path)
	if err != nil || info.Mode()&groupWrite == 0 || !isOwn(info) {
		return err
	}
	if info.IsDir() {
		if err := revokeBelow(path, except); err != nil {
			return err
		}
	}
	return os.Chmod(path, info.Mode().Perm()&0o700)
}

func isOwn(info fs.FileInfo) bool { return int(info.Sys().(*syscall.Stat_t).Uid) == os.Geteuid() }

func ignoreNotExist(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
