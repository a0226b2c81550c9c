package local

import (
	"os"

	"golang.org/x/sys/unix"
)

// isKnownUnwritten reports whether no process has a file open for writing. The caller must own the file, and must have
// opened it only for reading.
func isKnownUnwritten(f *os.File) (known bool) {
	if conn, err := f.SyscallConn(); err == nil {
		_ = conn.Control(func(fd uintptr) { // it fails only if the file is closed
			_, err := unix.FcntlInt(fd, unix.F_SETLEASE, unix.F_RDLCK)
			known = err == nil
			_, _ = unix.FcntlInt(fd, unix.F_SETLEASE, unix.F_UNLCK) // fails if there is no lease
		})
	}
	return known
}
