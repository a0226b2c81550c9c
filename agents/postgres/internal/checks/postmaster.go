package checks

import (
	"context"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// watchPostmaster keeps local.Instance.IsHung up to date until ctx ends. The agent's sessions cannot show that the
// postmaster hangs: they are open already. It sends to loginsDue when the logins need a test.
func (w *Watcher) watchPostmaster(ctx context.Context, loginsDue chan<- struct{}) {
	var schedule probeSchedule
	for tasks.Wait(ctx, tasks.Aligned(local.ProbeInterval)) == nil {
		port, logins := schedule.next(time.Now(), w.local.Server().ReadPostmaster())
		if logins {
			select {
			case loginsDue <- struct{}{}:
			default: // the previous test is still running
			}
		}
		if port {
			w.testPort(ctx)
			_ = tasks.Wait(ctx, tasks.Aligned(tasks.Tick)) // the processes of the tests exit
			schedule.settle(w.local.Server().ReadPostmaster())
		}
	}
}

// testPort returns when the postmaster has accepted a connection, or ctx has ended.
func (w *Watcher) testPort(ctx context.Context) {
	answered := make(chan struct{})
	go func() {
		defer close(answered)
		for !w.local.AcceptsConnection(ctx) && tasks.Wait(ctx, tasks.Tick) == nil {
		}
	}()
	if hang := w.awaitPostmaster(answered); hang.PID != 0 {
		w.local.SetHang(hang)
		<-answered
	}
	w.local.SetHang(local.Hang{})
}

// awaitPostmaster waits for the answer to a probe, and reports whether the postmaster hangs. It counts ticks instead of
// reading the clock, so that a pause of the whole machine is ignored. A postmaster that is busy, as in a storm of
// connections, gets local.BusyFactor times as long. That does not apply during a shutdown, when its only work is to
// refuse clients.
func (w *Watcher) awaitPostmaster(answered <-chan struct{}) (hang local.Hang) {
	before := server.ReadProcess(w.local.Server().ReadPIDFile().PID)
	for waited := time.Duration(0); waited < w.local.Config().UnresponsiveAfter; {
		select {
		case <-answered:
			return local.Hang{}
		case <-time.After(tasks.Tick):
		}
		now := server.ReadProcess(before.PID)
		hang.PID = before.PID
		hang.Busy = (now.State == "R" || now.Work != before.Work) && !w.local.Server().IsStopping()
		if hang.Busy {
			waited += tasks.Tick / local.BusyFactor
		} else {
			waited += tasks.Tick
		}
	}
	return hang
}
