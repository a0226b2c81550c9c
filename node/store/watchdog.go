package store

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/periodic"
)

// progress lets the watchdog see whether a loop is still in the same pass. It is a counter, so that the loop need not
// read the clock.
type progress struct {
	transitions atomic.Uint64 // the number of starts and ends of passes: odd during a pass
}

func (p *progress) begin() {
	transitions := p.transitions.Add(1)
	assert.Debug(transitions%2 == 1, "a pass begins before the previous one has ended")
}

func (p *progress) end() { p.transitions.Add(1) }

// watchdog detects a loop that does not finish its pass.
//
// A supervisor kills a node with a stuck loop. That cures a deadlock, but not a paused process, an overloaded machine
// or a slow disk. So the watchdog does not measure how long a pass takes. Instead, it gives the loop a strike for each
// check that finds the loop in the same pass although the watchdog itself could run and sync a write quickly.
type watchdog struct {
	loops []watchedLoop
	// probe makes a synced write, and returns its duration. It has no timeout.
	probe func() (time.Duration, error)
	stuck atomic.Pointer[error]
	// spareProbeBegan is when the running probe of a store without replicas began, or nil.
	spareProbeBegan atomic.Pointer[base.Instant]
}

type watchedLoop struct {
	name     string
	progress *progress
	limit    int // number of strikes at which the loop counts as stuck

	transitions uint64 // progress.transitions at the previous check
	strikes     int
}

func newWatchdog(s *Store) *watchdog {
	d := &watchdog{probe: s.timeSync}
	d.watch("the support loop", &s.supports.progress, supportStuckChecks)
	for i, w := range s.workers {
		d.watch(fmt.Sprint("Raft loop ", i), &w.progress, loopStuckChecks)
		d.watch(fmt.Sprint("the applier of Raft loop ", i), &w.applier.progress, loopStuckChecks)
	}
	return d
}

func (d *watchdog) watch(name string, p *progress, limit int) {
	d.loops = append(d.loops, watchedLoop{name: name, progress: p, limit: limit})
}

// Stuck returns an error while a loop of the store makes no progress, although the machine and the disk work.
func (s *Store) Stuck() error {
	if err := s.watchdog.stuck.Load(); err != nil {
		return *err
	}
	return nil
}

// DiskStallHidden reports whether the disk has stalled although the peers cannot notice that. They notice it only if
// this node stops requesting support, so not if it has no replicas, or still requests support for its loans.
func (s *Store) DiskStallHidden() bool {
	if s.supports.OnlyForLoans() && s.syncHangs(s.Now()) {
		return true
	}
	began := s.watchdog.spareProbeBegan.Load()
	return began != nil && s.Now().Sub(*began) >= hungSyncTimeout
}

// run is the watchdog's goroutine.
func (d *watchdog) run(s *Store) {
	for checks := 1; ; checks++ {
		select {
		case <-periodic.After(s.node, watchdogInterval):
		case <-s.stopped:
			return
		}
		wasStuck := s.Stuck() != nil
		d.check()
		if err := s.Stuck(); err != nil && !wasStuck {
			s.cfg.Logger.Error("a loop is stuck: run cairn debug bundle, then restart the node", "error", err)
		}
		if checks%spareProbeChecks == 0 && s.Replicas()[s.node] == 0 {
			d.spareProbeBegan.Store(new(s.Now()))
			if _, err := d.probe(); err != nil {
				s.fatal(err)
			}
			d.spareProbeBegan.Store(nil)
		}
	}
}

func (d *watchdog) check() {
	var suspects []*watchedLoop
	for i := range d.loops {
		l := &d.loops[i]
		if transitions := l.progress.transitions.Load(); transitions != l.transitions || transitions%2 == 0 {
			l.transitions, l.strikes = transitions, 0
		} else {
			suspects = append(suspects, l)
		}
	}
	var stuck *error
	for _, l := range suspects {
		if l.strikes >= l.limit {
			least := time.Duration(l.limit) * watchdogInterval
			stuck = new(fmt.Errorf("%s has made no progress for over %s", l.name, least))
		}
	}
	d.stuck.Store(stuck)
	if len(suspects) == 0 {
		return
	}
	if took, err := d.probe(); err == nil && took <= watchdogFastSync {
		for _, l := range suspects {
			l.strikes++
		}
	}
}

// timeSync makes a synced write without the help of a loop, and returns its duration.
func (s *Store) timeSync() (time.Duration, error) {
	began := s.Now()
	wait, err := s.commitNoOpWrite()
	if err == nil {
		err = wait()
	}
	return s.Now().Sub(began), err
}
