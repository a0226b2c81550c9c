// Package memory finds out how much memory a node may use, and divides a part of it among the node's requests and
// responses. docs/design/storage.md has the design.
package memory

import (
	"cmp"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
)

// Limit is the memory that a node may use, in bytes.
type Limit int64

// Unlimited stands for a limit that is not set, or not known.
const Unlimited Limit = math.MaxInt64

// Process holds the limits that apply to a process. Each may be Unlimited.
type Process struct {
	Machine Limit // physical memory
	Cgroup  Limit // the lowest limit of the process's cgroup and its ancestors
	Runtime Limit // GOMEMLIMIT
}

// OfProcess returns the limits of this process. Only Linux reports Machine and Cgroup.
func OfProcess() Process {
	root := os.DirFS("/")
	cgroup, _ := cgroupLimit(root)
	return Process{Machine: machineLimit(root), Cgroup: cgroup, Runtime: Limit(debug.SetMemoryLimit(-1))}
}

// CgroupFile returns the file that has Process.Cgroup, or "" if that limit is not below the memory of the machine.
func CgroupFile() string {
	root := os.DirFS("/")
	if limit, file := cgroupLimit(root); limit < machineLimit(root) {
		return file
	}
	return ""
}

// Dedicated returns the limit of a node that has the process to itself. Without a configured limit, the node leaves
// most of a large machine to other programs.
func (p Process) Dedicated() Limit {
	switch configured := min(p.Cgroup, p.Runtime); {
	case configured < p.Machine:
		return max(configured, MinLimit)
	case p.Machine == Unlimited:
		return DefaultLimit
	}
	return max(p.Machine/sharedFraction, min(p.Machine, dedicatedLimit), MinLimit)
}

// Shared returns the limit of a node that shares these limits with a database.
func (p Process) Shared() Limit {
	return max(MinLimit, min(DefaultLimit, min(p.Machine, p.Cgroup, p.Runtime)/sharedFraction))
}

// Scale returns the size of a buffer that takes full bytes on a node with ample memory. The zero Limit is ample.
func (l Limit) Scale(full int) int {
	return int(int64(full) * int64(min(cmp.Or(l, ampleLimit), ampleLimit)) / int64(ampleLimit))
}

// ScaleCache is like Scale for a cache, which already has its full size at DefaultLimit.
func (l Limit) ScaleCache(full int) int {
	return (min(l, DefaultLimit) * (ampleLimit / DefaultLimit)).Scale(full)
}

// ResponseBytes returns the size of the main pool of a Budget. The zero Limit counts as DefaultLimit.
func (l Limit) ResponseBytes() int64 { return l.orDefault() / responsesFraction }

func (l Limit) orDefault() int64 { return int64(cmp.Or(l, DefaultLimit)) }

func machineLimit(root fs.FS) Limit {
	var kilobytes Limit
	if _, err := fmt.Sscanf(readFile(root, "/proc/meminfo"), "MemTotal: %d kB", &kilobytes); err != nil {
		return Unlimited
	}
	return kilobytes << 10
}

// cgroupLimit reads both versions of cgroups, at their conventional mount points. A container may see its own cgroup
// there instead of the whole tree. The path of the cgroup then does not exist, and the walk upwards finds the limit.
func cgroupLimit(root fs.FS) (limit Limit, source string) {
	limit = Unlimited
	for line := range strings.Lines(readFile(root, "/proc/self/cgroup")) {
		_, line, _ = strings.Cut(strings.TrimSpace(line), ":")
		controllers, group, _ := strings.Cut(line, ":")
		files := []string{"memory.max", "memory.high"}
		if slices.Contains(strings.Split(controllers, ","), "memory") {
			files = []string{"memory.limit_in_bytes"}
		} else if controllers != "" {
			continue
		}
		for group = path.Join("/", group); ; group = path.Dir(group) {
			for _, file := range files {
				name := path.Join("/sys/fs/cgroup", controllers, group, file)
				bytes, err := strconv.ParseInt(readFile(root, name), 10, 64) // "max" is no limit
				if err == nil && Limit(bytes) <= limit {
					limit, source = Limit(bytes), name
				}
			}
			if group == "/" {
				break
			}
		}
	}
	return limit, source
}

// readFile returns the trimmed text of a file, or nothing if the file cannot be read.
func readFile(root fs.FS, name string) string {
	text, _ := fs.ReadFile(root, strings.TrimPrefix(name, "/"))
	return strings.TrimSpace(string(text))
}
