package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/bench/closedloop"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/peer"
)

// The effect of moving replicas on concurrent writes. Three nodes have a keyspace of large ranges. Two nodes join, and the cluster balances itself.
// Meanwhile, puts start at a fixed rate in another keyspace: half of the maximum rate with three nodes. They are compared with puts to the same five
// nodes after all moves.
const (
	moveRangeBytes  = 64 << 20 // base.SplitBytes, the largest size of a range
	moveValueBytes  = 4 << 10
	frontKeys       = 20_000
	frontRanges     = 8 // number of ranges that receive writes
	moveTimeout     = 3 * time.Minute
	moveQuietPeriod = 15 * time.Second // time without a received snapshot after which all moves count as complete
)

func (s *Suite) moves(ctx context.Context) (err error) {
	c, cs, err := s.connect(ctx, "moves", "--split-bytes", unlimited)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cs.close(), c.Stop()) }()
	if err := cs.createKeyspace(ctx, s, "front", frontRanges, frontKeys); err != nil {
		return err
	}
	if err := s.createLargeRanges(ctx, cs); err != nil {
		return err
	}
	rate, err := s.halfLoad(ctx, cs)
	if err != nil {
		return err
	}
	s.Logf("%d ranges of %d MiB; %d puts/s, half of the maximum with three nodes", s.MoveRanges, moveRangeBytes>>20, rate)

	stop, got := make(chan struct{}), make(chan []sample, 1)
	l := &loader{seed: s.Seed, valueBytes: s.ValueBytes}
	go func() {
		got <- openLoop(withKeyspace(ctx, "front"), rate, stop, func(ctx context.Context, n int) error {
			k := rand.New(rand.NewPCG(s.Seed, uint64(n))).IntN(frontKeys)
			_, err := cs.at(n).Put(ctx, load.Key(k), string(l.value(k)))
			return err
		})
	}()
	var ended sync.Once
	end := func() { ended.Do(func() { close(stop) }) }
	defer end()
	moving, err := s.addNodes(ctx, c)
	if err == nil {
		err = wait(ctx, max(moving.length(), 10*time.Second)) // the same time without moves, for comparison
	}
	end()
	samples := <-got
	if err != nil {
		return err
	}
	return s.printMoves(samples, moving, rate)
}

// movePeriod is the time in which replicas moved, and the number of replicas.
type movePeriod struct {
	from, to time.Time
	replicas uint64
}

func (m movePeriod) length() time.Duration { return m.to.Sub(m.from) }

// createLargeRanges creates the ranges that will move.
func (s *Suite) createLargeRanges(ctx context.Context, cs conns) error {
	old := s.ValueBytes
	s.ValueBytes = moveValueBytes
	defer func() { s.ValueBytes = old }()
	return cs.createKeyspace(ctx, s, "large", s.MoveRanges, s.MoveRanges*moveRangeBytes/moveValueBytes)
}

// halfLoad returns half of the cluster's maximum rate of puts per second.
func (s *Suite) halfLoad(ctx context.Context, cs conns) (int, error) {
	var report closedloop.Report
	l := &loader{seed: s.Seed, valueBytes: s.ValueBytes}
	config := closedloop.Config{Clients: s.Clients, Warmup: s.Block / 5, Length: s.Block, Timeout: 10 * time.Second, Seed: s.Seed}
	err := closedloop.Run(withKeyspace(ctx, "front"), config, func(ctx context.Context, client, n int, r *rand.Rand) error {
		k := r.IntN(frontKeys)
		_, err := cs.at(client+n).Put(ctx, load.Key(k), string(l.value(k)))
		return err
	}, func(e closedloop.Event) error {
		if e.Report != nil {
			report = *e.Report
		}
		return nil
	})
	return int(report.Rate() / 2), err
}

// snapshotsInstalled returns the number of snapshots that the nodes have installed. Nodes that do not respond yet have none.
func snapshotsInstalled(ctx context.Context, added conns) (n uint64) {
	for _, c := range added {
		resp, err := clusterpb.NewClusterClient(c.ActiveConnection()).NodeStatus(ctx, &clusterpb.NodeStatusRequest{})
		if err == nil {
			n += resp.Store.GetSnapshotsInstalled()
		}
	}
	return n
}

// addNodes adds two nodes, and returns when they have received no replicas for some time.
func (s *Suite) addNodes(ctx context.Context, c *peer.Cluster) (m movePeriod, err error) {
	var endpoints []string
	for range 2 {
		e, err := c.Add(ctx)
		if err != nil {
			return m, err
		}
		endpoints = append(endpoints, e)
	}
	added, err := dial(ctx, endpoints)
	if err != nil {
		return m, err
	}
	defer func() { err = errors.Join(err, added.close()) }()
	added = added[:len(endpoints)] // one connection per node
	start := time.Now()
	for time.Since(start) < moveTimeout {
		if err := c.Check(); err != nil {
			return m, err
		}
		if n := snapshotsInstalled(ctx, added); n > m.replicas {
			if m.replicas == 0 {
				m.from = time.Now()
			}
			m.replicas, m.to = n, time.Now()
		}
		if m.replicas > 0 && time.Since(m.to) > moveQuietPeriod {
			break
		}
		if err := wait(ctx, 100*time.Millisecond); err != nil {
			return m, err
		}
	}
	if m.replicas == 0 {
		return m, fmt.Errorf("the new nodes have received no replica after %s", moveTimeout)
	}
	return m, nil
}

func (s *Suite) printMoves(samples []sample, m movePeriod, rate int) error {
	var moving, normal []time.Duration
	failed := 0
	for _, o := range samples {
		switch {
		case o.err != nil:
			failed++
		case o.due.Before(m.from):
		case o.due.Before(m.to):
			moving = append(moving, o.took)
		case o.due.After(m.to.Add(moveQuietPeriod)):
			normal = append(normal, o.took)
		}
	}
	p99, usual := quantile(moving, 0.99), quantile(normal, 0.99)
	_, err := fmt.Fprintf(s.Out, "moves, %d puts/s on five nodes while %d replicas move in %.1f s: p50 %.2f ms, p99 %.2f ms, slowest %.1f ms; "+
		"without moves p50 %.2f ms, p99 %.2f ms, slowest %.1f ms; ratio of p99 %.2f; failed %d of %d\n",
		rate, m.replicas, m.length().Seconds(), ms(quantile(moving, 0.5)), ms(p99), ms(quantile(moving, 1)),
		ms(quantile(normal, 0.5)), ms(usual), ms(quantile(normal, 1)), float64(p99)/float64(usual), failed, len(samples))
	return err
}
