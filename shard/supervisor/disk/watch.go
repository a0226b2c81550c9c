package disk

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
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// A disk that hangs
//
// Every access to a hung disk may block, even a read of a cached file, and no signal or context ends the wait. That
// applies to the server's processes, to the agent's tasks, and to everything that waits for their locks. So separate
// goroutines test the disks, and the code that acts on the result uses only memory.

// Watch tests the disks of one copy. The zero value reports no stall. It is safe for concurrent use.
type Watch struct {
	started              sync.Once
	cancel               context.CancelFunc
	essential, secondary diskProbe
}

// WatchConfig describes the copy whose disks are tested.
type WatchConfig struct {
	// Essential returns the directories without which the copy cannot work: the agent's files, the data and the log.
	Essential func() []string
	// Secondary is optional. A stall of its directories only causes a warning, because the server may do without them,
	// and all machines may mount them from one file server.
	Secondary func() []string
	// HasFiles reports whether the copy exists. Nothing is tested while it returns false.
	HasFiles func() bool
	// OverdueAfter is supervisor.Config.UnresponsiveAfter.
	OverdueAfter time.Duration
	// Notify is called when a write becomes overdue, and when such a write ends.
	Notify func()
	Log    *slog.Logger
}

// diskProbe times one test write after another.
type diskProbe struct{ stall tasks.Guarded[Stall] }

// Stall describes the test write that is in progress.
type Stall struct {
	Dir     string
	Waited  time.Duration
	overdue bool // waited has reached unresponsive_after
}

// HungError names a directory whose disk does not answer.
type HungError struct{ Dir string }

// Error implements error.
func (e HungError) Error() string {
	return fmt.Sprintf("the disk of %s has not completed a write for too long: check the device, and dmesg", e.Dir)
}

// Start tests the disks of a copy whenever the copy has files. Only the first call has an effect.
func (w *Watch) Start(cfg WatchConfig) {
	w.started.Do(func() {
		ctx, cancel := context.WithCancel(context.Background())
		w.cancel = cancel
		go w.essential.run(ctx, cfg, cfg.Essential)
		if cfg.Secondary != nil {
			go w.secondary.run(ctx, cfg, cfg.Secondary)
		}
	})
}

// Stop ends the tests for good.
func (w *Watch) Stop() {
	w.started.Do(func() { w.cancel = func() {} })
	w.cancel()
}

// Stall describes the test write to an essential disk that is in progress.
func (w *Watch) Stall() Stall { return w.essential.stall.Load() }

// Check returns an error if a write to an essential disk is overdue.
func (w *Watch) Check() error {
	if stall := w.essential.stall.Load(); stall.overdue {
		return HungError{Dir: stall.Dir}
	}
	return nil
}

// Warning describes an overdue write to any disk, or returns "".
func (w *Watch) Warning() string {
	for _, stall := range []Stall{w.essential.stall.Load(), w.secondary.stall.Load()} {
		if stall.overdue {
			return HungError{Dir: stall.Dir}.Error()
		}
	}
	return ""
}

// AbandonAfter runs f, but stops waiting for it when an essential disk has hung for the given time. It then cancels the
// context of f, and f ends when the disk answers. So after an error, the caller must not read what f writes.
func (w *Watch) AbandonAfter(ctx context.Context, limit time.Duration, f func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- f(ctx) }()
	for {
		select {
		case err := <-done:
			return err
		case <-time.After(tasks.Tick):
		}
		if stall := w.essential.stall.Load(); stall.overdue && stall.Waited >= limit {
			return HungError{Dir: stall.Dir}
		}
	}
}

// TimeWrite runs a write to an essential disk as if it were the test write. Use it only in place of Start, for example
// to test how an agent reacts to a stall.
func (w *Watch) TimeWrite(cfg WatchConfig, dir string, write func()) {
	w.essential.timeWrite(cfg, dir, write)
}

func (p *diskProbe) run(ctx context.Context, cfg WatchConfig, dirs func() []string) {
	for tasks.Wait(ctx, tasks.Aligned(ProbeInterval)) == nil {
		if !cfg.HasFiles() {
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
func (p *diskProbe) timeWrite(cfg WatchConfig, dir string, write func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		write()
	}()
	ticker := time.NewTicker(tasks.Tick)
	defer ticker.Stop()
	for waited := tasks.Tick; ; waited += tasks.Tick {
		select {
		case <-done:
			p.publish(cfg, Stall{})
			return
		case <-ticker.C:
			p.publish(cfg, Stall{Dir: dir, Waited: waited, overdue: waited >= cfg.OverdueAfter})
		}
	}
}

func (p *diskProbe) publish(cfg WatchConfig, stall Stall) {
	previous := p.stall.Load()
	p.stall.Update(func(s *Stall) { *s = stall })
	switch {
	case stall.overdue == previous.overdue:
		return
	case stall.overdue:
		cfg.Log.Warn("a disk does not answer", "path", stall.Dir)
	default:
		cfg.Log.Info("a disk answers again", "path", previous.Dir, "after", previous.Waited)
	}
	cfg.Notify()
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
