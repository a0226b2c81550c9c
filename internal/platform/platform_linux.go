package platform

import (
	"fmt"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

const bootClock = unix.CLOCK_BOOTTIME

// DependentChild is like OwnGroup, and the kernel also kills the child when the thread that started it ends.
func DependentChild() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}

// CommandLine returns the arguments of a process, each followed by a zero byte.
func CommandLine(pid int) ([]byte, error) { return os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) }
