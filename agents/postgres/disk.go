package postgres

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/platform"
)

// A disk that hangs
//
// Every access to a hung disk may block, even a read of a cached file, and no signal or context ends the wait. That
// applies to the server's processes, to the agent's tasks, and to everything that waits for their locks. So separate
// goroutines test the disks, and the code that acts on the result uses only memory.

// diskWatch tests the disks of one copy. The zero value reports no stall. It is safe for concurrent use.
type diskWatch struct {
	started sync.Once
	cancel  context.CancelFunc
	// essential covers the agent's files, the data directory and the WAL. A stall of a tablespace only causes a
	// warning, because the server may do without it, and all machines may mount it from one file server.
	essential, tablespaces diskProbe
}

// diskProbe times one test write after another.
type diskProbe struct{ guarded[diskStall] }

// diskStall describes the test write that is in progress.
type diskStall struct {
	dir     string
	waited  time.Duration
	overdue bool // waited has reached unresponsive_after
}

// hungDiskError names a directory whose disk does not answer.
type hungDiskError struct{ dir string }

func (e hungDiskError) Error() string {
	return fmt.Sprintf("the disk of %s has not completed a write for too long: check the device, and dmesg", e.dir)
}

// start tests the disks of a copy whenever the copy has files. Only the first call has an effect.
func (w *diskWatch) start(in *instance) {
	w.started.Do(func() {
		ctx, cancel := context.WithCancel(context.Background())
		w.cancel = cancel
		go w.essential.run(ctx, in, func() []string {
			return []string{in.server.data, in.server.path("pg_wal"), in.dir}
		})
		go w.tablespaces.run(ctx, in, func() (dirs []string) {
			for _, l := range in.server.tablespaceLinks() {
				dirs = append(dirs, l.location)
			}
			return dirs
		})
	})
}

// stop ends the tests for good.
func (w *diskWatch) stop() {
	w.started.Do(func() { w.cancel = func() {} })
	w.cancel()
}

// check returns an error if a write to an essential disk is overdue.
func (w *diskWatch) check() error {
	if stall := w.essential.load(); stall.overdue {
		return hungDiskError{stall.dir}
	}
	return nil
}

// warning describes an overdue write to any disk, or returns "".
func (w *diskWatch) warning() string {
	for _, stall := range []diskStall{w.essential.load(), w.tablespaces.load()} {
		if stall.overdue {
			return hungDiskError{stall.dir}.Error()
		}
	}
	return ""
}

// abandonAfter runs f, but stops waiting for it when an essential disk has hung for the given time. It then cancels the
// context of f, and f ends when the disk answers. So after an error, the caller must not read what f writes.
func (w *diskWatch) abandonAfter(ctx context.Context, limit time.Duration, f func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- f(ctx) }()
	for {
		select {
		case err := <-done:
			return err
		case <-time.After(tick):
		}
		if stall := w.essential.load(); stall.overdue && stall.waited >= limit {
			return hungDiskError{stall.dir}
		}
	}
}

func (p *diskProbe) run(ctx context.Context, in *instance, dirs func() []string) {
	for wait(ctx, diskProbeInterval) == nil {
		if st := in.state.Load(); st.Phase == absent || st.Released {
			continue
		}
		tested := map[uint64]bool{}
		for _, dir := range dirs() {
			p.timeWrite(in, dir, func() { touchDevice(dir, tested) })
		}
	}
}

// timeWrite publishes for how long a write has lasted, until the write ends. It counts ticks instead of reading the
// clock, so that a pause of the whole machine is ignored.
func (p *diskProbe) timeWrite(in *instance, dir string, write func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		write()
	}()
	ticker := time.NewTicker(tick)
	defer ticker.Stop()
	for waited := tick; ; waited += tick {
		select {
		case <-done:
			p.publish(in, diskStall{})
			return
		case <-ticker.C:
			p.publish(in, diskStall{dir: dir, waited: waited, overdue: waited >= in.agent.cfg.UnresponsiveAfter})
		}
	}
}

func (p *diskProbe) publish(in *instance, stall diskStall) {
	previous := p.load()
	p.update(func(s *diskStall) { *s = stall })
	switch {
	case stall.overdue == previous.overdue:
		return
	case stall.overdue:
		in.log.Warn("a disk does not answer", "path", stall.dir)
	default:
		in.log.Info("a disk answers again", "path", previous.dir, "after", previous.waited)
	}
	if c := in.latestCopy.Load(); c != nil {
		c.Notify()
	}
}

// touchDevice writes to the device of a directory, unless that device is in tested. It only changes the directory's
// access time, so it needs no free space, and leaves no file for a backup to find. An error counts as an answer.
func touchDevice(dir string, tested map[uint64]bool) {
	var stat syscall.Stat_t
	if syscall.Stat(dir, &stat) != nil || tested[uint64(stat.Dev)] {
		return
	}
	tested[uint64(stat.Dev)] = cmp.Or(os.Chtimes(dir, time.Now(), time.Time{}), platform.SyncDir(dir)) == nil
}

// diskPatience returns how long a disk may hang before the copy gives up its role. p may be nil.
func diskPatience(cfg *Config, p *primary) time.Duration {
	return diskFactor*cfg.UnresponsiveAfter + p.failoverAfter()
}

// watchDisk fails when an essential disk hangs, and the primary has flushed no WAL meanwhile. The second condition
// protects a primary whose disk is so busy that only the test write starves. A primary without other voters waits for
// its disk instead, because no copy could take over.
func (p *primary) watchDisk(ctx context.Context) error {
	in := p.instance
	var flushed uint64
	var excused time.Duration // the part of the present stall that precedes the latest flush
	var grace time.Duration   // outlasts the stall, so that the other watchers first see the server answer again
	for wait(ctx, tick) == nil {
		stall, offset := in.disks.essential.load(), in.lastObserved().Held.Position.Offset
		if offset != flushed || stall.waited < excused {
			flushed, excused = offset, stall.waited
		}
		grace = max(0, grace-tick)
		if stall.waited >= diskProbeInterval {
			grace = in.agent.cfg.UnresponsiveAfter
		}
		p.awaitsDisk.Store(grace > 0 && len(otherVoters(*p.members.Load())) == 0)
		limit := diskPatience(&in.agent.cfg, p)
		p.diskHung.Store(stall.waited-excused >= limit)
		if p.diskHung.Load() && !p.mayHang() {
			return fmt.Errorf("the primary was stopped because the disk of %s did not answer for %s", stall.dir, limit)
		}
	}
	return ctx.Err()
}
