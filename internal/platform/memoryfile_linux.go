package platform

import (
	"context"
	"os"
	"os/exec"
	"regexp"

	"golang.org/x/sys/unix"
)

// SharedMemoryDir is a directory in memory that all users can write, and that a reboot empties.
const SharedMemoryDir = "/dev/shm"

// firstLoginUID is the lowest ID of a user whose shared memory systemd removes at a logout.
const firstLoginUID = 1000

var keepsIPC = regexp.MustCompile(`(?m)^RemoveIPC=(no|false|0|off)\b`)

// IsInMemory reports whether path exists on a file system that has no disk.
func IsInMemory(path string) bool {
	var stat unix.Statfs_t
	return unix.Statfs(path, &stat) == nil && stat.Type == unix.TMPFS_MAGIC
}

// IsKnownUnused reports whether no process has a file open or mapped. The caller must own the file.
func IsKnownUnused(path string) bool {
	f, err := os.OpenFile(path, os.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK, 0)
	if err != nil {
		return false
	}
	defer f.Close()
	if _, err := unix.FcntlInt(f.Fd(), unix.F_SETLEASE, unix.F_WRLCK); err != nil { // fails if the file is in use
		return false
	}
	_, err = unix.FcntlInt(f.Fd(), unix.F_SETLEASE, unix.F_UNLCK) // a child may have inherited the descriptor
	return err == nil
}

// LogoutRemovesSharedMemory reports whether systemd, if it runs, deletes the files of a user in SharedMemoryDir
// whenever that user logs out.
func LogoutRemovesSharedMemory(ctx context.Context, uid int) bool {
	if uid < firstLoginUID {
		return false
	}
	// If this fails, the default applies.
	config, _ := exec.CommandContext(ctx, "systemd-analyze", "cat-config", "systemd/logind.conf").Output()
	return !keepsIPC.Match(config)
}
