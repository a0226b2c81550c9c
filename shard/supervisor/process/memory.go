package process

import "github.com/cairndb/cairn/internal/memory"

// ServerMemory returns the bytes of memory that all servers on this machine may use together. That is the memory of the
// machine or of the agent's cgroup, without the share of the Cairn node.
func ServerMemory() int64 {
	limits := memory.OfProcess()
	return int64(min(limits.Machine, limits.Cgroup) - limits.Shared())
}
