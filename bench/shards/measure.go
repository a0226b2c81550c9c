package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/cairndb/cairn/bench/proc"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

const (
	warmUp       = 5 * time.Second
	writeTimeout = 10 * time.Second
	idleAfter    = 35 * time.Second // idle ranges hibernate after 20 s
	idleWindow   = 30 * time.Second
	hotFactor    = 4 // a hot shard gets this many times the writes of another
)

// failOver kills the node that leads the most shards.
func (s *suite) failOver(ctx context.Context) error {
	node := s.busiest()
	err := s.underLoad(ctx, "kill", nil, func() error {
		s.timeline.stop(s.ledBy(node))
		s.kill(node)
		return nil
	})
	return errors.Join(err, s.startNode(node))
}

func (s *suite) drain(ctx context.Context) error {
	node := s.busiest()
	err := s.underLoad(ctx, "drain", nil, func() error {
		s.report("drain: leaders on the node", "%d", len(s.ledBy(node)))
		if err := s.manager.drain(ctx, node, true); err != nil {
			return err
		}
		return poll(ctx, "the node to lead nothing", func() bool { return len(s.ledBy(node)) == 0 })
	})
	return errors.Join(err, s.manager.drain(ctx, node, false))
}

func (s *suite) ledBy(node int) (ids []shard.ID) {
	for id, endpoint := shard.ID(0), s.endpoint(node); int(id) < s.shards; id++ {
		if s.routes.Route(id).Leader.Endpoint == endpoint {
			ids = append(ids, id)
		}
	}
	return ids
}

// busiest returns the node that leads the most shards, except the first, which receives the commands.
func (s *suite) busiest() int {
	best := 1
	for i := 2; i < len(s.processes); i++ {
		if len(s.ledBy(i)) > len(s.ledBy(best)) {
			best = i
		}
	}
	return best
}

// settle waits until no copy and no leader has moved for a while.
func (s *suite) settle(ctx context.Context) error {
	before, changed := uint64(0), time.Now()
	return poll(ctx, "moves to end", func() bool {
		var sum uint64
		for id := range shard.ID(s.shards) {
			r := s.routes.Route(id)
			sum += r.Generation + uint64(r.Epoch)
		}
		if sum != before {
			before, changed = sum, time.Now()
		}
		return time.Since(changed) > s.settled
	})
}

func (s *suite) put(ctx context.Context, id shard.ID, key string, value []byte) error {
	ctx, cancel := context.WithTimeout(ctx, writeTimeout)
	defer cancel()
	_, err := s.kv.Do(ctx, id, &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(key), Value: value}}})
	return err
}

// writesPerSecond returns the load of a shard. Hot shards leave the total unchanged.
func (s *suite) writesPerSecond(id shard.ID, hot []shard.ID) float64 {
	rate := float64(s.shards) / float64(s.shards+(hotFactor-1)*len(hot)) / s.every.Seconds()
	if slices.Contains(hot, id) {
		return hotFactor * rate
	}
	return rate
}

// underLoad writes to each shard at an interval while event runs, and reports the pauses of the shards and what the clients saw.
func (s *suite) underLoad(ctx context.Context, part string, hot []shard.ID, event func() error) error {
	var mu sync.Mutex
	var took, pauses []time.Duration
	var failures []error
	var writers sync.WaitGroup
	writing, stop := context.WithCancel(ctx)
	defer stop()
	for id := range shard.ID(s.shards) {
		every := time.Duration(float64(time.Second) / s.writesPerSecond(id, hot))
		writers.Go(func() {
			for next := time.Now().Add(every * time.Duration(id) / time.Duration(s.shards)); sleep(writing, time.Until(next)); {
				start := time.Now()
				err := s.put(ctx, id, "key", []byte("value"))
				mu.Lock()
				if took = append(took, time.Since(start)); err != nil {
					failures = append(failures, err)
				}
				mu.Unlock()
				next = next.Add(time.Since(next).Truncate(every) + every)
			}
		})
	}
	sleep(ctx, warmUp)
	mu.Lock()
	s.report(part+": writes before", "%s", quantiles(took[len(took)/2:]))
	took, failures = nil, nil
	mu.Unlock()
	s.timeline.reset()
	start := time.Now()
	err := event()
	if err == nil {
		err = poll(ctx, "all shards to serve again", func() (ended bool) { pauses, ended = s.timeline.pauses(); return ended })
	}
	s.report(part+": took", "%s", time.Since(start).Round(100*time.Millisecond))
	stop()
	writers.Wait()
	s.report(part+": shard without a leader", "%s", quantiles(pauses))
	s.report(part+": writes meanwhile", "%s", quantiles(took))
	if s.report(part+": failed or unknown writes", "%d", len(failures)); len(failures) > 0 {
		fmt.Fprintln(os.Stderr, "first failure:", failures[0])
	}
	return err
}

func quantiles(d []time.Duration) string {
	if len(d) == 0 {
		return "none"
	}
	slices.Sort(d)
	at := func(percent int) time.Duration { return d[(len(d)*percent+99)/100-1].Round(100 * time.Microsecond) }
	return fmt.Sprintf("n %d, p50 %s, p99 %s, max %s", len(d), at(50), at(99), at(100))
}

// idleCost is the CPU time in ms, the TCP segments of this machine, and the log syncs.
type idleCost [3]float64

// idle compares the cost of the idle cluster with its cost before it had shards.
func (s *suite) idle(ctx context.Context, empty idleCost) error {
	full, err := s.measureIdle(ctx)
	for i, name := range []string{"CPU ms", "TCP segments", "log syncs"} {
		s.report("idle: "+name+" per second", "%.1f, without shards %.1f, per shard %.4f", full[i], empty[i], (full[i]-empty[i])/float64(s.shards))
	}
	return err
}

func (s *suite) measureIdle(ctx context.Context) (perSecond idleCost, _ error) {
	sleep(ctx, idleAfter)
	before, err1 := s.totalCost(ctx)
	sleep(ctx, idleWindow)
	after, err2 := s.totalCost(ctx)
	for i := range perSecond {
		perSecond[i] = (after[i] - before[i]) / idleWindow.Seconds()
	}
	return perSecond, errors.Join(err1, err2)
}

func (s *suite) totalCost(ctx context.Context) (idleCost, error) {
	syncs, cpu, err := s.manager.cost(ctx)
	for _, p := range s.processes {
		if p != nil {
			u, e := proc.Of(p.Process.Pid)
			cpu, err = cpu+u.CPU, errors.Join(err, e)
		}
	}
	segments, e := tcpSegments()
	return idleCost{1000 * cpu.Seconds(), segments, syncs}, errors.Join(err, e)
}

// tcpSegments returns the number of segments that this machine has sent. It counts the messages of both managers in the same way.
func tcpSegments() (float64, error) {
	raw, err := os.ReadFile("/proc/net/snmp")
	if rows := strings.Split(string(raw), "\nTcp:"); len(rows) == 3 { // names, then values
		if at := slices.Index(strings.Fields(rows[1]), "OutSegs"); at >= 0 {
			return strconv.ParseFloat(strings.Fields(rows[2])[at], 64)
		}
	}
	return 0, errors.Join(err, errors.New("/proc/net/snmp has no OutSegs"))
}
