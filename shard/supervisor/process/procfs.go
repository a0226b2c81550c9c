package process

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// State is what Linux knows about a process. Reading it needs no answer from the process, so it shows why a server is
// silent. A server that is busy changes Work, or IsActive. One that does neither for long hangs.
type State struct {
	PID   int
	Title string // the command line, which some servers replace by a description of their work
	State string // the letter that ps shows, or "" if there is no such process
	Work  uint64 // page faults and CPU time; only its changes have a meaning
	Pages int64  // of memory that the process holds
}

// The indexes of fields in /proc/PID/stat, counted from the state; see proc_pid_stat(5).
const (
	statMinorFaults = 7
	statMajorFaults = 9
	statUserTime    = 11
	statSystemTime  = 12
	statThreads     = 17
	statStartTime   = 19
	statResident    = 21
)

// ReadState reads the state of any process from /proc.
func ReadState(pid int) State {
	title, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) // fails if the process has exited
	p := State{PID: pid, Title: strings.TrimRight(string(title), "\x00 ")}
	if fields, _ := readStat(pid); fields != nil {
		p.State = fields[0]
		p.Pages, _ = strconv.ParseInt(fields[statResident], 10, 64) // the kernel writes numbers
		for _, i := range []int{statMinorFaults, statMajorFaults, statUserTime, statSystemTime} {
			n, _ := strconv.ParseUint(fields[i], 10, 64) // the kernel writes numbers
			p.Work += n
		}
	}
	return p
}

// ReadIO returns the bytes that a process has read and written so far, or 0 if that is unknown.
func ReadIO(pid int) int64 {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/io", pid)) // fails if the process has exited
	var read, written int64
	_, _ = fmt.Sscanf(string(text), "rchar: %d\nwchar: %d", &read, &written)
	return read + written
}

// IsSuspended reports whether a signal or a debugger has suspended the process.
func (p State) IsSuspended() bool { return p.State == "T" || p.State == "t" }

// IsActive reports whether the process runs, or waits for a CPU or for the disk.
func (p State) IsActive() bool { return p.State == "R" || p.State == "D" }

// WaitsForDisk reports whether the process waits for the disk. No signal ends that wait.
func (p State) WaitsForDisk() bool { return p.State == "D" }

// AwaitExit returns when a process has exited, or when ctx ends. The process need not be a child of the agent. isAlive
// must report whether the pid still belongs to that process. On Linux, AwaitExit needs no polling.
func AwaitExit(ctx context.Context, pid int, isAlive func() bool) {
	if !awaitPidfd(ctx, pid, isAlive) {
		_ = tasks.Poll(ctx, func() (bool, error) { return !isAlive(), nil })
	}
}

// Children returns the children of a process, or nothing if they are unknown.
func Children(pid int) (all []int) {
	lists, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", pid)) // the pattern is valid
	for _, name := range lists {
		list, _ := os.ReadFile(name) // fails if the thread has exited
		for field := range strings.FieldsSeq(string(list)) {
			child, _ := strconv.Atoi(field) // the kernel writes numbers
			all = append(all, child)
		}
	}
	return all
}

// bytesWritten returns what a process has written to files, pipes and sockets. That includes the children for which it
// has waited, and with descendants also those that still run.
func bytesWritten(pid int, descendants bool) (written int64, _ error) {
	counters, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", pid))
	if err != nil {
		return 0, err
	}
	var read int64
	if _, err := fmt.Sscanf(string(counters), "rchar: %d\nwchar: %d", &read, &written); err != nil || !descendants {
		return written, err
	}
	for _, child := range Children(pid) {
		n, _ := bytesWritten(child, descendants) // it may have exited
		written += n
	}
	return written, nil
}

// hasEnded reports whether a process is gone, or is a zombie.
func hasEnded(pid int) bool { return syscall.Kill(pid, 0) != nil || ReadState(pid).State == "Z" }

// identify returns a line that no other process of this machine has ever had: the pid, the time of the start, and the
// id of the boot. It returns "" if the process has exited.
func identify(pid int) (string, error) {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return "", fmt.Errorf("a server can outlive its agent only on Linux: %w", err)
	}
	fields, err := readStat(pid)
	if fields == nil || fields[0] == "Z" && fields[statThreads] == "1" { // the other threads of a zombie may still run
		return "", err
	}
	return fmt.Sprintf("%d %s %s", pid, fields[statStartTime], boot), nil
}

// readStat returns the fields of /proc/PID/stat from the state on. Both results are nil if there is no such process.
func readStat(pid int) ([]string, error) {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.ESRCH) {
		return nil, nil // the processes of other users may be hidden
	}
	if fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:])); len(fields) > statResident {
		return fields, nil
	}
	return nil, err
}
