package process

import (
	"context"
	"os"

	"golang.org/x/sys/unix"
)

// awaitPidfd is AwaitExit without polling. It returns false if the kernel or a seccomp filter does not allow that.
func awaitPidfd(ctx context.Context, pid int, isAlive func() bool) bool {
	fd, err := unix.PidfdOpen(pid, unix.PIDFD_NONBLOCK)
	if err != nil {
		return false
	}
	f := os.NewFile(uintptr(fd), "pidfd")
	defer f.Close()
	if !isAlive() { // the descriptor may belong to a later process with the same pid
		return true
	}
	defer context.AfterFunc(ctx, func() { _ = f.Close() })()
	raw, err := f.SyscallConn()
	if err == nil {
		err = raw.Read(func(fd uintptr) (exited bool) {
			for {
				if n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0); err != unix.EINTR {
					return n > 0
				}
			}
		})
	}
	return err == nil || ctx.Err() != nil
}
