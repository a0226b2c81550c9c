//go:build unix

package platform

import (
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/google/renameio/v2"
	"golang.org/x/sys/unix"
)

// NoFollow is the flag with which os.OpenFile refuses a symbolic link.
const NoFollow = unix.O_NOFOLLOW

// CheckNode returns an error if this machine cannot run a node.
func CheckNode() error {
	if err := unix.ClockGettime(bootClock, new(unix.Timespec)); err != nil {
		return fmt.Errorf("leases need a clock that advances during sleep, and this kernel has none: %w", err)
	}
	return nil
}

// SinceBoot returns the time since the machine booted. Leases use this clock, which all processes of the machine share.
// Unlike Go's monotonic clock, it advances while the machine sleeps. It panics on a machine that fails CheckNode.
func SinceBoot() time.Duration {
	var ts unix.Timespec
	if err := unix.ClockGettime(bootClock, &ts); err != nil {
		panic("cannot read the boot clock: " + err.Error())
	}
	return time.Duration(ts.Nano())
}

// CPUTime returns the CPU time that this process has used.
func CPUTime() time.Duration {
	var usage unix.Rusage
	_ = unix.Getrusage(unix.RUSAGE_SELF, &usage) // fails only for invalid arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// MaxOpenFiles returns how many files this process may open.
func MaxOpenFiles() int {
	limit := syscall.Rlimit{Cur: math.MaxInt32}
	_ = syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) // fails only for invalid arguments
	return int(min(limit.Cur, math.MaxInt32))
}

// DiskOf returns the size of the file system that contains path.
func DiskOf(path string) (Disk, error) {
	var stat unix.Statfs_t
	if err := unix.Statfs(path, &stat); err != nil {
		return Disk{}, err
	}
	var file unix.Stat_t
	if err := unix.Stat(path, &file); err != nil {
		return Disk{}, err
	}
	block, used, device := uint64(stat.Bsize), stat.Blocks-stat.Bfree, uint64(file.Dev)
	id := fmt.Sprintf("disk %d:%d", unix.Major(device), unix.Minor(device))
	return Disk{ID: id, Used: used * block, Total: (used + stat.Bavail) * block}, nil
}

// TryLock takes an exclusive lock on a file or directory, without waiting. Not every file system supports locks.
func TryLock(f *os.File) error {
	err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if errors.Is(err, unix.EWOULDBLOCK) {
		return ErrLocked
	}
	return err
}

// Unlock releases the lock of TryLock. Closing the file is not enough while a child process or a mapping shares it.
func Unlock(f *os.File) error { return unix.Flock(int(f.Fd()), unix.LOCK_UN) }

// WriteFile writes a file atomically and durably, with exactly the given permissions. The temporary file is in the same
// directory, so a secret is written nowhere else.
func WriteFile(path string, content []byte, perm os.FileMode) error {
	dir := filepath.Dir(path)
	err := renameio.WriteFile(path, content, perm, renameio.WithTempDir(dir), renameio.WithStaticPermissions(perm))
	if err != nil {
		return err
	}
	return SyncDir(dir)
}

// ReplaceFile is like WriteFile, but an existing file keeps its permissions, and also its owner and group if this
// process may set them. Only the owner can read a new file.
func ReplaceFile(path string, content []byte) error {
	tmp, err := renameio.NewPendingFile(path,
		renameio.WithTempDir(filepath.Dir(path)), renameio.WithPermissions(0o600), renameio.WithExistingPermissions())
	if err != nil {
		return err
	}
	defer func() { _ = tmp.Cleanup() }()
	if old, err := os.Stat(path); err == nil {
		owner := old.Sys().(*syscall.Stat_t)
		if tmp.Chown(int(owner.Uid), int(owner.Gid)) != nil { // only root may change the owner
			_ = tmp.Chown(-1, int(owner.Gid)) // fails unless the user is a member of the group
		}
	}
	if _, err := tmp.Write(content); err != nil {
		return err
	}
	if err := tmp.CloseAtomicallyReplace(); err != nil {
		return err
	}
	return SyncDir(filepath.Dir(path))
}

// Peek copies the bytes that a socket has received, without consuming them. It returns EAGAIN if there are none yet.
func Peek(socket uintptr, buf []byte) (int, error) {
	for {
		if n, _, err := unix.Recvfrom(int(socket), buf, unix.MSG_PEEK|unix.MSG_DONTWAIT); !errors.Is(err, unix.EINTR) {
			return n, err
		}
	}
}

// OwnGroup returns the attributes of a child that leads a new process group, which Ctrl-C does not reach.
func OwnGroup() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }

// OwnSession returns the attributes of a child that is independent of this process and its terminal.
func OwnSession() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setsid: true} }

// Kill sends SIGKILL to the process pid, or to the process group -pid if pid is negative.
func Kill(pid int) error { return syscall.Kill(pid, syscall.SIGKILL) }
