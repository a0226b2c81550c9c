package supervisor

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/shard"
)

// conditions returns shard.Status.Conditions. It reads only memory.
func (m *managedCopy) conditions(v view) shard.Conditions {
	all := shard.Failed(v.failure)
	if m.isUnresponsive(v) && !v.seen.Cloning {
		text := fmt.Sprintf("the server (pid %d) does not answer: see %s", v.process.PID(), m.logFile)
		all = all.With("unresponsive", shard.Unfit, text)
	}
	all = all.With("refuses-writes", shard.Unfit, v.seen.Fault)
	all = all.With("disk-hung", shard.Unfit, m.disks.Warning())
	return slices.Concat(all, m.warnings.Conditions(), v.seen.Conditions)
}
