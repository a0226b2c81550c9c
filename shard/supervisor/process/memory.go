package process

import (
	"fmt"
	"syscall"

	"github.com/cairndb/cairn/internal/memory"
)

// ServerMemory returns the bytes of memory that all servers on this machine may use together. That is the memory of the
// machine or of the agent's cgroup, without the share of the Cairn node.
func ServerMemory() int64 {
	limits := memory.OfProcess()
	return int64(min(limits.Machine, limits.Cgroup) - limits.Shared())
}

// MemoryID returns shard.Pool.ID for ServerMemory. Agents have equal IDs if the same limit applies to them: that of the
// machine, or that of one cgroup. The inode identifies a cgroup, because its path differs between containers.
func MemoryID() string {
	var file syscall.Stat_t
	if path := memory.CgroupFile(); path != "" && syscall.Stat(path, &file) == nil {
		return fmt.Sprint("cgroup ", file.Ino)
	}
	return "memory"
}
