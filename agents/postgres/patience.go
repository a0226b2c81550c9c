package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"time"
)

// Patience
//
// With much data, a shutdown, a restart or a clone can take longer than any fixed time-out. Giving up then costs far
// more than waiting: a server that was killed cannot be rewound, and a clone that was discarded starts over. So these
// waits depend on the progress of the server, or on the size of its data.

var (
	finalCheckpointTitle = regexp.MustCompile(`^postgres: (.*: )?checkpointer performing shutdown `)
	recoveringTitle      = regexp.MustCompile(` recovering ([0-9A-F]{24})$`)
)

// awaitShutdown returns when the postmaster has exited, or its last checkpoint has not advanced during the given time.
func (s server) awaitShutdown(ctx context.Context, patience time.Duration) {
	for before := (process{}); ctx.Err() == nil; {
		s.awaitExit(ctx, patience)
		now := s.finalCheckpointer()
		if now.pid == 0 || now.work == before.work {
			return
		}
		before = now
	}
}

// finalCheckpointer returns the process that writes the dirty buffers during a shutdown, or the zero process.
func (s server) finalCheckpointer() process { return s.findProcess(finalCheckpointTitle) }

// observeLocalReplay counts a standby as healthy whenever its replay reaches a further segment. After a restart, it
// must replay all WAL since its last restartpoint before it streams, and may accept no session until then.
func (in *instance) observeLocalReplay() {
	if time.Since(in.observed.load().healthyAt) < stuckAfter { // listing the processes would slow down a failover
		return
	}
	m := recoveringTitle.FindStringSubmatch(in.server.startupProcess().title)
	in.observed.update(func(o *observation) {
		if m != nil && m[1] > o.replayedSegment {
			o.healthyAt, o.replayedSegment = time.Now(), m[1]
		}
	})
}

// cloneTime returns shard.Status.CopyTime. A move needs it, because the primary sees no progress while the new copy
// restores a backup, syncs its files, or replays its local WAL.
func (m *machine) cloneTime(bytes int64) time.Duration {
	rate := min(cmp.Or(m.copyRate.Load(), slowCloneRate), slowCloneRate)
	return time.Duration(bytes/rate) * time.Second
}

// awaitCopyRate returns the limit for a clone, in bytes per second. An agent that has just started waits for its node
// to send the limit, because pg_basebackup keeps the rate with which it has started.
func (r *rebuilder) awaitCopyRate(ctx context.Context) (rate int64, _ error) {
	err := poll(ctx, func() (bool, error) {
		var known bool
		rate, known = r.local.machine.copyLimit()
		return known || time.Since(r.started) > copyRateWait, nil
	})
	return rate, err
}

// whileGrowing runs f, and cancels it if the size of the directories is the same after a cloneStallTimeout.
func whileGrowing(ctx context.Context, dirs []string, f func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- f(ctx) }()
	for before := int64(0); ; {
		select {
		case err := <-done:
			return err
		case <-time.After(cloneStallTimeout):
		}
		size := totalSize(ctx, dirs)
		if size == before {
			cancel()
			return errors.Join(fmt.Errorf("nothing was written for %s", cloneStallTimeout), <-done)
		}
		before = size
	}
}

func totalSize(ctx context.Context, dirs []string) (total int64) {
	for _, dir := range dirs {
		bytes, _ := walkFiles(ctx, dir)
		total += bytes
	}
	return total
}

// repeatUntilQuick repeats a slow checkpoint, because the clients have dirtied many buffers again meanwhile. It stops
// early if the next checkpoint might not end before the deadline of ctx.
func repeatUntilQuick(ctx context.Context, checkpoint func() error) error {
	for range maxCheckpoints {
		start := time.Now()
		if err := checkpoint(); err != nil {
			return err
		}
		took := time.Since(start)
		if deadline, ok := ctx.Deadline(); took <= quickCheckpoint || ok && time.Until(deadline) < took {
			break
		}
	}
	return nil
}
