package platform

import (
	"errors"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// bootClock reads mach_continuous_time, which advances during sleep, unlike Linux's CLOCK_MONOTONIC_RAW. The
// alternatives do not work: CLOCK_UPTIME_RAW stops during sleep, and CLOCK_MONOTONIC is computed from the wall clock.
const bootClock = unix.CLOCK_MONOTONIC_RAW

// DependentChild equals OwnGroup. macOS has no parent-death signal, so the child outlives a parent that is killed.
func DependentChild() *syscall.SysProcAttr { return OwnGroup() }

// KnownSameFile returns false, so that the caller uses os.Stat. Only Linux has a cheaper way.
func KnownSameFile(string, os.FileInfo) bool { return false }

// Allocate is not supported.
func Allocate(*os.File, int64) error { return errors.ErrUnsupported }
