package disk

import (
	"fmt"
	"syscall"
)

// CheckSpace returns a warning if the disk of a directory is almost full, or "".
func CheckSpace(dir string) string {
	var disk syscall.Statfs_t
	if syscall.Statfs(dir, &disk) != nil { // a new copy has no directory yet
		return ""
	}
	return diskWarning(dir, disk.Bavail*uint64(disk.Bsize), disk.Blocks*uint64(disk.Bsize))
}

// diskWarning returns "" if enough bytes are free. The text has no changing numbers, because each new text is logged.
func diskWarning(dir string, free, size uint64) string {
	if limit := Reserve(size); free < limit {
		return fmt.Sprintf("the disk of %s is almost full (less than %d MiB free): make room", dir, limit>>20)
	}
	return ""
}

// Reserve returns the free bytes below which a disk of the given size is almost full.
func Reserve(size uint64) uint64 { return min(lowDiskBytes, size/lowDiskDivisor) }
