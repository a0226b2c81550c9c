package platform

import (
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

const bootClock = unix.CLOCK_BOOTTIME

// DependentChild is like OwnGroup, and the kernel also kills the child when the thread that started it ends.
func DependentChild() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}

// KnownSameFile reports whether path leads to the file that info describes. info is a result of os.Stat, or nil. A
// result of false proves nothing, because the system call may be unavailable.
//
// Unlike os.Stat, it does not ask for the file's times. Since Linux 6.13, that question makes the next write update the
// inode, which some file systems then write to the disk in the next sync.
func KnownSameFile(path string, info os.FileInfo) bool {
	var found unix.Statx_t
	if info == nil || unix.Statx(unix.AT_FDCWD, path, 0 /* flags */, unix.STATX_INO, &found) != nil {
		return false
	}
	want := info.Sys().(*syscall.Stat_t)
	return found.Mask&unix.STATX_INO != 0 && found.Ino == want.Ino &&
		unix.Mkdev(found.Dev_major, found.Dev_minor) == uint64(want.Dev)
}

// Allocate extends a file to the given size, and takes its disk space. Not every file system supports that.
func Allocate(f *os.File, size int64) error {
	for {
		if err := unix.Fallocate(int(f.Fd()), 0 /* mode */, 0 /* offset */, size); err != unix.EINTR {
			return err
		}
	}
}
