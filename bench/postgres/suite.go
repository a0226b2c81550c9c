package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// rejoinTimeout, plus three periods of the manager, is the time that a machine has to become a standby again.
	rejoinTimeout = 20 * time.Second
	// settleTime separates trials. For some seconds after a change of leader or a health check, Cairn detects failures later or earlier than usual.
	settleTime = 6 * time.Second
)

// system is a manager of PostgreSQL with its settings.
type system struct {
	name     string
	clusters int           // number of clusters that share the trials, because Patroni's are mostly spent waiting
	period   time.Duration // a fault comes at a random time within this period of the manager's timers
	install  func(ctx context.Context, dir string) error
	manage   func(c *cluster, forMetadata bool) manager
}

func systems() []system {
	return []system{
		{"cairn", 1, time.Second, installCairn, newCairn},
		{"patroni", 4, 10 * time.Second, findPatroni, patroniWith(debianSettings())},
		{"patroni-tuned", 3, time.Second, findPatroni, patroniWith(tunedSettings())},
	}
}

// suite is one run of the comparison.
type suite struct {
	systems []system
	faults  []fault
	runs    int
	outage  time.Duration
	cpuHogs int
	dir     string

	clusters atomic.Int32 // created so far

	mu     sync.Mutex
	trials []trial
	err    error
}

// worker runs trials on one cluster.
type worker struct {
	system      system
	forMetadata bool
	queue       <-chan fault // closed; shared with other workers
}

// run runs all clusters concurrently. It prints the trials that were completed, also after an error.
func (s *suite) run(ctx context.Context) error {
	workers := s.plan()
	clusters := make([]*cluster, len(workers))
	var wg sync.WaitGroup
	for i, w := range workers {
		wg.Go(func() { clusters[i] = s.start(ctx, w) })
	}
	wg.Wait() // starting a cluster takes much CPU, so no trial overlaps with it
	if err := sleep(ctx, settleTime); err != nil {
		return err
	}
	cpu := startMeter()
	for i, w := range workers {
		wg.Go(func() { s.work(ctx, w, clusters[i]) })
	}
	wg.Wait()
	return errors.Join(s.print(os.Stdout, cpu), s.err, ctx.Err())
}

func (s *suite) plan() (workers []worker) {
	for _, sys := range s.systems {
		queue, metadata := make(chan fault, s.runs*len(s.faults)), make(chan fault, len(s.faults))
		for run := range s.runs {
			for _, f := range s.faults {
				if f.name != metadataFault {
					queue <- f
				} else if run == 0 {
					metadata <- f
				}
			}
		}
		close(queue)
		close(metadata)
		for range min(sys.clusters, len(queue)) {
			workers = append(workers, worker{sys, false, queue})
		}
		if len(metadata) > 0 {
			workers = append(workers, worker{sys, true, metadata})
		}
	}
	return workers
}

// start returns a healthy cluster, or records an error and returns nil.
func (s *suite) start(ctx context.Context, w worker) *cluster {
	n := int(s.clusters.Add(1))
	c := &cluster{dir: filepath.Join(s.dir, fmt.Sprint(w.system.name, "-", n))}
	c.manager = w.system.manage(c, w.forMetadata)
	if err := c.start(ctx, n); err != nil {
		s.fail(ctx, c, err)
		s.stop(c)
		return nil
	}
	log.Printf("%-16s started", c)
	return c
}

// work runs trials until the queue is empty. It replaces a cluster in which a trial has failed.
func (s *suite) work(ctx context.Context, w worker, c *cluster) {
	for c != nil && ctx.Err() == nil {
		f, ok := <-w.queue
		if !ok {
			break
		}
		if err := s.trial(ctx, w.system, c, f); err != nil {
			s.fail(ctx, c, fmt.Errorf("%s: %w", f.name, err))
			if s.stop(c); len(w.queue) == 0 || ctx.Err() != nil {
				return
			}
			c = s.start(ctx, w)
		}
	}
	if c != nil {
		s.stop(c)
	}
}

// trial injects a fault, waits until writes succeed again, heals the fault, and looks for missing writes.
func (s *suite) trial(ctx context.Context, sys system, c *cluster, f fault) error {
	if err := sleep(ctx, rand.N(sys.period)); err != nil {
		return err
	}
	c.load.measure(true)
	if err := c.load.await(ctx, writesBefore); err != nil {
		return err
	}
	primary, cpu := c.load.primary(), startMeter()
	survived := c.holdSession(ctx, primary)
	if err := f.inject(ctx, c, primary); err != nil {
		return err
	}
	if err := c.load.await(ctx, writesAfter); err != nil {
		return err
	}
	t := trial{system: sys.name, fault: f.name, gap: c.load.longestGap(cpu.start), cpu: cpu.share()}
	t.sessionLost = !survived()
	c.load.measure(false)
	healing := time.Now()
	err := f.heal(ctx, c, primary)
	if err == nil {
		t.restarted, err = c.rejoin(ctx, primary, rejoinTimeout+3*sys.period)
	}
	if err == nil {
		t.missing, err = c.countMissing(ctx)
	}
	if t.checked = err == nil; t.checked {
		err = errors.Join(sleep(ctx, settleTime), c.load.await(ctx, 1))
	}
	t.laterGap = c.load.longestGap(healing)
	log.Printf("%-16s %-11s of %s at %s: no writes for %.2f s, CPU %.0f%%; for %.1f s in the next %.0f s; %d missing", c, f.name, machineName(primary),
		cpu.start.Format("15:04:05.000"), t.gap.Seconds(), 100*t.cpu, t.laterGap.Seconds(), time.Since(healing).Seconds(), t.missing)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.trials = append(s.trials, t)
	return err
}

func (s *suite) stop(c *cluster) {
	if err := c.stop(); err != nil {
		s.fail(context.Background(), c, err)
	}
}

// fail records an error, unless the run was interrupted.
func (s *suite) fail(ctx context.Context, c *cluster, err error) {
	if ctx.Err() != nil {
		return
	}
	log.Printf("%-16s FAILED: %v", c, err)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.err = errors.Join(s.err, fmt.Errorf("%s: %w", c, err))
}
