package platform

import (
	"errors"
	"math"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/windows"
)

var errNoNodes = errors.New("nodes do not run on Windows: use WSL 2 or a container, and connect with --host")

// CheckNode always returns an error.
func CheckNode() error { return errNoNodes }

// MaxOpenFiles returns a large number, because Windows has no such limit.
func MaxOpenFiles() int { return math.MaxInt32 }

// TryLock takes an exclusive lock on a file, without waiting.
func TryLock(f *os.File) error {
	const flags = windows.LOCKFILE_EXCLUSIVE_LOCK | windows.LOCKFILE_FAIL_IMMEDIATELY
	err := windows.LockFileEx(windows.Handle(f.Fd()), flags, 0, 1, 0, new(windows.Overlapped))
	if errors.Is(err, windows.ERROR_LOCK_VIOLATION) {
		return ErrLocked
	}
	return err
}

// WriteFile writes a file, but neither atomically nor durably. The file inherits the access rights of its directory.
func WriteFile(path string, content []byte, perm os.FileMode) error {
	return os.WriteFile(path, content, perm)
}

// Only nodes need the remaining declarations. The files of the other systems describe them.

const NoFollow = 0

func SinceBoot() time.Duration             { panic(errNoNodes) }
func CPUTime() time.Duration               { return 0 }
func DiskOf(string) (Disk, error)          { return Disk{}, errNoNodes }
func Unlock(*os.File) error                { return errNoNodes }
func ReplaceFile(string, []byte) error     { return errNoNodes }
func OpenLog(string) (*os.File, error)     { return nil, errNoNodes }
func Peek(uintptr, []byte) (int, error)    { return 0, errNoNodes }
func OwnGroup() *syscall.SysProcAttr       { return nil }
func OwnSession() *syscall.SysProcAttr     { return nil }
func DependentChild() *syscall.SysProcAttr { return nil }
func Kill(int) error                       { return errNoNodes }

// KnownSameFile returns false, so that the caller uses os.Stat. Only Linux has a cheaper way.
func KnownSameFile(string, os.FileInfo) bool { return false }

// Allocate is not supported.
func Allocate(*os.File, int64) error { return errors.ErrUnsupported }
