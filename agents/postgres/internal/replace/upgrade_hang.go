package replace

import (
	"context"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// A pg_upgrade that hangs
//
// The shard is stopped while pg_upgrade runs, and no time limit suits every database: the program may work for hours
// without any output. But the kernel shows whether its processes work at all. If they do not, the upgrade goes back.

// pgUpgradeUnlessHung converts the stopped server's data to target, and fails if pg_upgrade stops working.
func (u *upgrade) pgUpgradeUnlessHung(ctx context.Context, target server.Server) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var watcher sync.WaitGroup
	var hang error
	watcher.Go(func() {
		hang = u.awaitHang(ctx, target)
		if hang != nil {
			// A process on a hung disk cannot exit, and another copy should not wait for that before it leads.
			u.step.setProgress(shard.Progress{Failure: hang.Error()})
			cancel()
		}
	})
	err := u.pgUpgrade(ctx, target, fmt.Sprint("--jobs=", runtime.NumCPU()))
	cancel()
	watcher.Wait()
	if hang != nil {
		return hang
	}
	return err
}

// awaitHang returns an error when pg_upgrade has been idle for too long, or nil when ctx ends. It adds up its intervals
// instead of reading the clock, so that a pause of the whole machine is ignored.
func (u *upgrade) awaitHang(ctx context.Context, target server.Server) error {
	limit := upgradeIdleFactor * u.local.Config().UnresponsiveAfter
	var before map[int]uint64
	for idle := time.Duration(0); idle < limit; {
		if tasks.Wait(ctx, tasks.UpkeepInterval) != nil {
			return nil
		}
		now := u.readWork(target)
		idle += tasks.UpkeepInterval
		if !maps.Equal(now, before) {
			idle = 0
		}
		before = now
	}
	return fmt.Errorf("pg_upgrade has done no work for %s: check the disk, or raise unresponsive_after", limit)
}

// readWork returns, by pid, a number that changes with the use of the CPU or the disk. It covers pg_upgrade and the
// processes that it may wait for. The other processes of its two servers wake up even if they have nothing to do.
func (u *upgrade) readWork(target server.Server) map[int]uint64 {
	work := map[int]uint64{}
	for _, p := range server.ProcessesIn(u.workDir()) {
		work[p.PID] = p.Work + uint64(server.ReadEffort(p.PID).WaitsSince(server.Effort{}))
	}
	for _, p := range slices.Concat(u.local.Server().ReadProcesses(), target.ReadProcesses()) {
		if p.IsSession() || p.IsCheckpointer() {
			work[p.PID] = p.Work + uint64(server.ReadEffort(p.PID).WaitsSince(server.Effort{}))
		}
	}
	return work
}
