package shards

import (
	"context"
	"errors"
	"syscall"
	"time"

	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
)

const (
	// The calls of cairn status in one state span ten seconds, and so include the failover.
	statusCalls = 10
	statusPause = time.Second
)

// status times cairn status while all nodes run, after a node was killed, and while a node hangs.
func (m *cairnManager) status(ctx context.Context, out *report.Block) error {
	db := m.db
	if err := m.timeStatus(ctx, "healthy", out); err != nil {
		return err
	}
	node := db.busiest()
	db.kill(node)
	if err := errors.Join(m.timeStatus(ctx, "killed node", out), db.startNode(node)); err != nil {
		return err
	}
	if err := db.settle(ctx); err != nil {
		return err
	}
	process := db.processes[db.busiest()]
	if err := process.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	return errors.Join(m.timeStatus(ctx, "hanging node", out), process.Signal(syscall.SIGCONT))
}

// scale times cairn status and one failover. Unlike the parts status and kill, it does not wait for the node to return
// and to get its leaders back, which takes long with 100,000 shards.
func (m *cairnManager) scale(ctx context.Context, out *report.Block) error {
	if err := m.timeStatus(ctx, "status", out); err != nil {
		return err
	}
	if err := m.db.failOver(ctx, m.db.busiest(), out); err != nil {
		return err
	}
	return m.timeStatus(ctx, "status without the node", out)
}

func (m *cairnManager) timeStatus(ctx context.Context, state string, out *report.Block) error {
	var durations []time.Duration
	for range statusCalls {
		if err := load.Sleep(ctx, statusPause); err != nil {
			return err
		}
		start := time.Now()
		if err := m.cli(ctx, "status"); err != nil {
			return err
		}
		durations = append(durations, time.Since(start))
	}
	out.AddQuantiles(state, durations)
	return nil
}
