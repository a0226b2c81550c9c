package diagnosis

import (
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/scheduler"
)

// checkPools reports the disks of a node that are almost full, and memory that is promised to servers but is not there.
func (c *checker) checkPools(id uint64, load *metapb.NodeLoad) {
	name := c.names.Node(id)
	for _, p := range scheduler.Pools(load) {
		switch {
		case p.Promised && p.Used > p.Capacity:
			c.add(diskFull, onNodes(id),
				fmt.Sprintf("the servers of %s on %s may come to use %s of memory, and have %s", p.Purpose(), name,
					base.FormatBytes(uint64(p.Used)), base.FormatBytes(uint64(p.Capacity))),
				"lower their limits, or add memory or nodes, before the kernel kills a server")
		case !p.Promised && p.Percent() >= fullDiskPercent:
			c.add(diskFull, onNodes(id),
				fmt.Sprintf("the disk of %s was %d%% full at its last heartbeat; it holds %s", name, p.Percent(),
					p.Purpose()),
				"free space on it, before writes are refused")
		}
	}
}
