package supervisor

import (
	"fmt"
	"github.com/cairndb/cairn/internal/memory"
	"syscall"
)

// CheckDisk returns a warning if the disk of a directory is almost full, or "".
func CheckDisk(dir string) string {
	var disk syscall.Statfs_t
	if syscall.Statfs(dir, &disk) != nil { // a new copy has no directory yet
		return ""
	}
	return diskWarning(dir, disk.Bavail*uint64(disk.Bsize), disk.Blocks*uint64(disk.Bsize))
}

// diskWarning returns "" if enough bytes are free. The text has no changing numbers, because each new text is logged.
func diskWarning(dir string, free, size uint64) string {
	if limit := DiskReserve(size); free < limit {
		return fmt.Sprintf("the disk of %s is almost full (less than %d MiB free): make room", dir, limit>>20)
	}
	return ""
}

// DiskReserve returns the free bytes below which a disk of the given size is almost full.
func DiskReserve(size uint64) uint64 { return min(lowDiskBytes, size/lowDiskDivisor) }

// ServerMemory returns the bytes of memory that all servers on this machine may use together. That is the memory of the
// machine or of the agent's cgroup, without the share of the Cairn node.
func ServerMemory() int64 {
	limits := memory.OfProcess()
	return int64(min(limits.Machine, limits.Cgroup) - limits.Shared())
}
