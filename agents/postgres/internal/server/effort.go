package server

import (
	"fmt"
	"os"
	"regexp"
	"strconv"
)

// Effort shows whether a process advances although it uses next to no CPU, as during a sync to a slow disk.
type Effort struct {
	Parent int
	Bytes  int64 // that it has read and written
	Waits  int64 // how often it has had to wait for anything
	// IsHeld reports that it waits for a disk, or is suspended. A process that has nothing to do is not held.
	IsHeld bool
}

var effortFields = regexp.MustCompile(`(?s)\nState:\s+(\S).*\nPPid:\s+(\d+).*\nvoluntary_ctxt_switches:\s+(\d+)`)

// ReadEffort returns the effort of a local process. It is zero if the process has exited.
func ReadEffort(pid int) Effort {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	io, _ := os.ReadFile(fmt.Sprintf("/proc/%d/io", pid))
	return ParseEffort(string(status), string(io))
}

// CheckpointerEffort returns the effort of the process that writes the server's checkpoints.
func (s Server) CheckpointerEffort() Effort { return ReadEffort(s.findProcess(checkpointerTitle).PID) }

// ParseEffort reads the contents of /proc/PID/status and /proc/PID/io. What they lack counts as zero.
func ParseEffort(status, io string) (e Effort) {
	var read, written int64
	_, _ = fmt.Sscanf(io, "rchar: %d\nwchar: %d", &read, &written)
	e.Bytes = read + written
	if m := effortFields.FindStringSubmatch(status); m != nil {
		e.IsHeld = m[1] == "D" || m[1] == "T" || m[1] == "t"
		e.Parent, _ = strconv.Atoi(m[2])
		e.Waits, _ = strconv.ParseInt(m[3], 10, 64)
	}
	return e
}

// WaitsSince returns how many waits a held process has completed since an earlier sample. That tells a slow disk from
// one that hangs, where a single wait never ends.
func (e Effort) WaitsSince(earlier Effort) int64 {
	if !e.IsHeld {
		return 0
	}
	return max(0, e.Waits-earlier.Waits)
}

// StepsSince is like WaitsSince, but adds the bytes that the process has moved.
func (e Effort) StepsSince(earlier Effort) int64 {
	return e.WaitsSince(earlier) + max(0, e.Bytes-earlier.Bytes)
}
