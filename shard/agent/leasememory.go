package agent

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/internal/platform"
)

// Each renewal writes to the lease file, and a frozen or hung volume would block that write. So the file lies in shared
// memory, and its path beside the socket is a symbolic link:
//
//	SOCKET.lease -> /dev/shm/cairn-lease-HASH-RANDOM/RANDOM
//
//   - The file outlives its agent, because the servers may too. The next agent finds it through the link.
//   - HASH is that of the link's path. So the agent in a copy of the directory does not share the original's file.
//   - Other users cannot list the directory. So only a process that may read the link can find the file, and no other
//     can forge it after a reboot.
//   - Agents delete the files that no process uses whenever they create one.
//   - If the file is deleted, its agent creates it again. A reader that lacks a lease looks for such a new file.

const memoryPrefix = platform.SharedMemoryDir + "/cairn-lease-"

// linkedFile returns the file in shared memory that an earlier agent has created for path, or "" if none exists.
func linkedFile(path string) string {
	target, _ := os.Readlink(path)
	prefix, err := prefixFor(path)
	if err != nil || !strings.HasPrefix(target, prefix) || !isOwnDirectory(filepath.Dir(target)) {
		return ""
	}
	if _, err := os.Lstat(target); errors.Is(err, fs.ErrNotExist) {
		return ""
	}
	return target
}

// prefixFor returns the start of the names of the files to which path may link.
func prefixFor(path string) (string, error) {
	dir, err := filepath.Abs(filepath.Dir(path))
	if err == nil {
		dir, err = filepath.EvalSymlinks(dir)
	}
	hash := crc32.ChecksumIEEE([]byte(filepath.Join(dir, filepath.Base(path))))
	return fmt.Sprintf("%s%08x-", memoryPrefix, hash), err
}

// createInMemory creates a file in shared memory, and links path to it. After a reboot it reuses the link, because the
// disk may be full.
func createInMemory(ctx context.Context, path string) (*os.File, error) {
	prefix, err := prefixFor(path)
	if err := errors.Join(err, checkSharedMemory(ctx)); err != nil {
		return nil, err
	}
	if target, _ := os.Readlink(path); strings.HasPrefix(target, prefix) {
		if file, err := openOwnFile(target); err == nil {
			return file, nil
		}
	}
	removeUnusedFiles()
	target := prefix + rand.Text()[:randomDirChars] + "/" + rand.Text()[:randomFileChars]
	file, err := openOwnFile(target)
	if err != nil {
		return nil, err
	}
	next := path + ".new"
	_ = os.Remove(next) // left by a process that was killed
	if err = os.Symlink(target, next); err == nil {
		err = os.Rename(next, path)
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

// watchLeaseFile restores the lease file whenever it has been deleted from shared memory, until ctx ends.
func (a *server) watchLeaseFile(ctx context.Context) {
	if !strings.HasPrefix(a.file.file.Name(), memoryPrefix) {
		return
	}
	for failure := ""; ; {
		next := time.Now().Add(leaseFileCheck).Truncate(leaseFileCheck) // the agent's other timers wake up then too
		select {
		case <-time.After(time.Until(next)):
		case <-ctx.Done():
			return
		}
		a.mu.Lock()
		err := a.file.restoreIfDeleted()
		a.mu.Unlock()
		if err != nil && err.Error() != failure {
			failure = err.Error()
			slog.Error("cannot restore the deleted lease file, so new processes get no lease", "error", err)
		}
	}
}

// restoreIfDeleted moves the content of a deleted file to a new file with the same name. The caller must keep the
// content from changing.
func (f *leaseFile) restoreIfDeleted() error {
	old := f.file
	if info, err := old.Stat(); err != nil || info.Sys().(*syscall.Stat_t).Nlink > 0 {
		return err
	}
	file, err := openOwnFile(old.Name())
	if err != nil {
		return err
	}
	if err = platform.TryLock(file); err == nil {
		_, err = file.WriteAt(f.mem, 0)
	}
	if err == nil {
		err = f.remap(file, unix.PROT_READ|unix.PROT_WRITE)
	}
	if err != nil { // the agent would never revoke the rights in the new file
		return errors.Join(err, clearDeadline(file), file.Close())
	}
	f.file = file
	slog.Warn("restored the lease file, which had been deleted", "file", file.Name())
	return errors.Join(clearDeadline(old), old.Close())
}

// clearDeadline ends all rights in a file that the agent has not mapped.
func clearDeadline(file *os.File) error {
	_, err := file.WriteAt(make([]byte, 8), 8*2)
	return err
}

// checkSharedMemory returns an error if a file in shared memory would not last until the next reboot.
func checkSharedMemory(ctx context.Context) error {
	if _, err := os.Stat("/run/systemd/users"); err == nil && platform.LogoutRemovesSharedMemory(ctx, os.Geteuid()) {
		return errors.New("systemd removes the shared memory of this user at each logout: " +
			"use a system user, or set RemoveIPC=no in /etc/systemd/logind.conf")
	}
	return nil
}

// openOwnFile opens or creates a file and its directory, and allocates the file's memory. It fails if another user has
// created the directory.
func openOwnFile(path string) (*os.File, error) {
	dir := filepath.Dir(path)
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, err
	}
	if !isOwnDirectory(dir) {
		return nil, fmt.Errorf("%s belongs to another user", dir)
	}
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|platform.NoFollow, 0o644)
	if err != nil {
		return nil, err
	}
	err = errors.Join(os.Chmod(dir, 0o711), platform.Allocate(file, 8*leaseWords))
	if err == nil {
		_, err = os.Stat(path) // another agent may have found the file unused just before it was opened
	}
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

func isOwnDirectory(path string) bool {
	info, err := os.Lstat(path)
	return err == nil && info.IsDir() && int(info.Sys().(*syscall.Stat_t).Uid) == os.Geteuid()
}

// removeUnusedFiles deletes this user's lease files that neither an agent nor a server uses. If such a file's agent
// starts again, it creates a new file. Errors are ignored, because they only leave a file until the next reboot.
func removeUnusedFiles() {
	dirs, _ := filepath.Glob(memoryPrefix + "*")
	for _, dir := range dirs {
		if !isOwnDirectory(dir) {
			continue
		}
		files, _ := filepath.Glob(dir + "/*")
		for _, file := range files {
			if platform.IsKnownUnused(file) && os.Remove(file) == nil {
				_ = os.Remove(dir)
			}
		}
	}
}
