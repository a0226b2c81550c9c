package postgres

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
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

// diskConfig describes the copy whose disks are tested.
type diskConfig struct {
	essential, tablespaces func() []string // return the directories to test
	hasFiles               func() bool     // nothing is tested while it returns false
	overdueAfter           time.Duration   // unresponsive_after
	notify                 func()          // is called when a write becomes overdue, and when such a write ends
	log                    *slog.Logger
}

// diskProbe times one test write after another.
type diskProbe struct{ stall guarded[diskStall] }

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
func (w *diskWatch) start(cfg diskConfig) {
	w.started.Do(func() {
		ctx, cancel := context.WithCancel(context.Background())
		w.cancel = cancel
		go w.essential.run(ctx, cfg, cfg.essential)
		go w.tablespaces.run(ctx, cfg, cfg.tablespaces)
	})
}

// stop ends the tests for good.
func (w *diskWatch) stop() {
	w.started.Do(func() { w.cancel = func() {} })
	w.cancel()
}

// stall describes the test write to an essential disk that is in progress.
func (w *diskWatch) stall() diskStall { return w.essential.stall.load() }

// check returns an error if a write to an essential disk is overdue.
func (w *diskWatch) check() error {
	if stall := w.essential.stall.load(); stall.overdue {
		return hungDiskError{dir: stall.dir}
	}
	return nil
}

// warning describes an overdue write to any disk, or returns "".
func (w *diskWatch) warning() string {
	for _, stall := range []diskStall{w.essential.stall.load(), w.tablespaces.stall.load()} {
		if stall.overdue {
			return hungDiskError{dir: stall.dir}.Error()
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
		if stall := w.essential.stall.load(); stall.overdue && stall.waited >= limit {
			return hungDiskError{dir: stall.dir}
		}
	}
}

func (p *diskProbe) run(ctx context.Context, cfg diskConfig, dirs func() []string) {
	for wait(ctx, diskProbeInterval) == nil {
		if !cfg.hasFiles() {
			continue
		}
		tested := map[uint64]bool{}
		for _, dir := range dirs() {
			p.timeWrite(cfg, dir, func() { touchDevice(dir, tested) })
		}
	}
}

// timeWrite publishes for how long a write has lasted, until the write ends. It counts ticks instead of reading the
// clock, so that a pause of the whole machine is ignored.
func (p *diskProbe) timeWrite(cfg diskConfig, dir string, write func()) {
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
			p.publish(cfg, diskStall{})
			return
		case <-ticker.C:
			p.publish(cfg, diskStall{dir: dir, waited: waited, overdue: waited >= cfg.overdueAfter})
		}
	}
}

func (p *diskProbe) publish(cfg diskConfig, stall diskStall) {
	previous := p.stall.load()
	p.stall.update(func(s *diskStall) { *s = stall })
	switch {
	case stall.overdue == previous.overdue:
		return
	case stall.overdue:
		cfg.log.Warn("a disk does not answer", "path", stall.dir)
	default:
		cfg.log.Info("a disk answers again", "path", previous.dir, "after", previous.waited)
	}
	cfg.notify()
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

// watchDisks starts the tests of the copy's disks. Only the first call has an effect.
func (in *instance) watchDisks() {
	in.disks.start(diskConfig{
		essential: func() []string { return []string{in.server.data, in.server.path("pg_wal"), in.dir} },
		tablespaces: func() (dirs []string) {
			for _, l := range in.server.tablespaceLinks() {
				dirs = append(dirs, l.location)
			}
			return dirs
		},
		hasFiles: func() bool {
			st := in.state.Load()
			return st.Phase != absent && !st.Released
		},
		overdueAfter: in.cfg.UnresponsiveAfter,
		notify: func() {
			if c := in.latestCopy.Load(); c != nil {
				c.Notify()
			}
		},
		log: in.log,
	})
}

// diskPatience returns how long a disk may hang before the copy gives up its role. term may be nil.
func diskPatience(cfg *Config, term *leadership) time.Duration {
	return diskFactor*cfg.UnresponsiveAfter + term.failoverAfter()
}

// watchDisk fails when an essential disk hangs, and the primary has flushed no WAL meanwhile. The second condition
// protects a primary whose disk is so busy that only the test write starves. A primary without other voters waits for
// its disk instead, because no copy could take over.
func (p *primary) watchDisk(ctx context.Context) error {
	var flushed uint64
	var excused time.Duration // the part of the present stall that precedes the latest flush
	var grace time.Duration   // outlasts the stall, so that the other watchers first see the server answer again
	for wait(ctx, tick) == nil {
		stall, offset := p.local.disks.stall(), p.local.observed.load().Held.Position.Offset
		if offset != flushed || stall.waited < excused {
			flushed, excused = offset, stall.waited
		}
		grace = max(0, grace-tick)
		if stall.waited >= diskProbeInterval {
			grace = p.local.cfg.UnresponsiveAfter
		}
		p.awaitsDisk.Store(grace > 0 && len(otherVoters(*p.term.members.Load())) == 0)
		limit := diskPatience(p.local.cfg, p.term)
		p.term.diskHung.Store(stall.waited-excused >= limit)
		if p.term.diskHung.Load() && !p.mayHang() {
			return fmt.Errorf("the primary was stopped because the disk of %s did not answer for %s", stall.dir, limit)
		}
	}
	return ctx.Err()
}
