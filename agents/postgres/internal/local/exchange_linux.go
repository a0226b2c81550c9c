package local

import (
	"os"

	"golang.org/x/sys/unix"
)

// exchange atomically swaps two paths, of which one may be a directory and the other not.
func exchange(a, b string) error {
	return os.NewSyscallError("renameat2", unix.Renameat2(unix.AT_FDCWD, a, unix.AT_FDCWD, b, unix.RENAME_EXCHANGE))
}
