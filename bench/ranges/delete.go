package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/bench/proc"
)

// Deletion of all keys of the keyspace `default`, which has a single range, with one request: its duration, the additional memory of each node, and
// the effect on writes and a watch.

const (
	deleteKeyspace  = "default"
	maxMemoryGrowth = 256 << 20 // per node, compared with before
	memoryInterval  = 100 * time.Millisecond
	deleteTimeout   = 8 * time.Minute
)

// deleteRun is the state during the deletion.
type deleteRun struct {
	cs      conns
	events  atomic.Int64 // deletions received by the watch
	slowest atomic.Int64 // longest latency of a put, in nanoseconds
	puts    atomic.Int64
}

func (s *Suite) deleteInOneRequest(ctx context.Context) (err error) {
	c, cs, err := s.connect(ctx, "delete")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cs.close(), c.Stop()) }()
	l := &loader{conns: cs, keyspace: deleteKeyspace, valueBytes: s.ValueBytes, seed: s.Seed}
	start := time.Now()
	if err := l.store(ctx, s.DeleteKeys); err != nil {
		return err
	}
	fmt.Fprintf(s.Out, "delete: %d keys stored in %s\n", s.DeleteKeys, time.Since(start).Round(time.Second))
	if err := wait(ctx, logInterval); err != nil {
		return err
	}
	before, err := c.Usages()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, deleteTimeout)
	defer cancel()
	d := &deleteRun{cs: cs}
	watched := make(chan error, 1)
	go func() { watched <- d.watch(ctx, int64(s.DeleteKeys)) }()
	during, stop := context.WithCancel(ctx)
	defer stop()
	written := make(chan error, 1)
	go func() { written <- d.write(during) }()
	peaks := make([]uint64, len(before))
	sampled := make(chan error, 1)
	go func() { sampled <- sampleMemory(during, c.Usages, peaks) }()

	start = time.Now()
	resp, err := cs.at(0).Delete(ctx, "k", clientv3.WithRange("l"))
	took := time.Since(start)
	if err != nil {
		return fmt.Errorf("deleting %d keys in one request, after %s: %w", s.DeleteKeys, took.Round(time.Second), err)
	}
	err = <-watched
	all := time.Since(start)
	stop()
	if err = errors.Join(err, <-written, <-sampled); err != nil {
		return err
	}
	if resp.Deleted != int64(s.DeleteKeys) {
		return fmt.Errorf("%d keys deleted, want %d", resp.Deleted, s.DeleteKeys)
	}
	fmt.Fprintf(s.Out, "delete: %d keys in one request in %s; a watch received all %d events after %s; %d concurrent puts, the slowest took %s\n", resp.Deleted,
		took.Round(time.Millisecond), d.events.Load(), all.Round(time.Millisecond), d.puts.Load(), time.Duration(d.slowest.Load()).Round(time.Millisecond))
	most := uint64(0)
	for i := range peaks {
		grown := peaks[i] - min(peaks[i], before[i].Anon)
		fmt.Fprintf(s.Out, "delete: node %d: %d MiB before, %d MiB at most\n", i+1, before[i].Anon>>20, peaks[i]>>20)
		most = max(most, grown)
	}
	if most > maxMemoryGrowth {
		return fmt.Errorf("got %d MiB of additional memory on a node, want at most %d", most>>20, maxMemoryGrowth>>20)
	}
	return nil
}

// watch counts the events of the deletion. All must have the same revision.
func (d *deleteRun) watch(ctx context.Context, want int64) error {
	at := int64(0)
	for resp := range d.cs.at(1).Watch(withKeyspace(ctx, deleteKeyspace), "k", clientv3.WithRange("l"), clientv3.WithFragment()) {
		if err := resp.Err(); err != nil {
			return fmt.Errorf("watching the deletion: %w", err)
		}
		for _, ev := range resp.Events {
			if at == 0 {
				at = ev.Kv.ModRevision
			}
			if ev.Type != clientv3.EventTypeDelete || ev.Kv.ModRevision != at {
				return fmt.Errorf("watching the deletion at revision %d: got %v", at, ev)
			}
		}
		if d.events.Add(int64(len(resp.Events))) >= want {
			return nil
		}
	}
	return ctx.Err()
}

// write repeatedly puts a key outside of the deleted span.
func (d *deleteRun) write(ctx context.Context) error {
	for ctx.Err() == nil {
		start := time.Now()
		if _, err := d.cs.at(2).Put(withKeyspace(ctx, deleteKeyspace), "other", "x"); err != nil && ctx.Err() == nil {
			return fmt.Errorf("put during the deletion: %w", err)
		}
		d.slowest.Store(max(d.slowest.Load(), int64(time.Since(start))))
		d.puts.Add(1)
		_ = wait(ctx, 10*time.Millisecond)
	}
	return nil
}

// sampleMemory records each node's peak of anonymous memory until ctx ends.
func sampleMemory(ctx context.Context, usages func() ([]proc.Usage, error), peaks []uint64) error {
	for {
		now, err := usages()
		if err != nil {
			return err
		}
		for i := range now {
			peaks[i] = max(peaks[i], now[i].Anon)
		}
		if wait(ctx, memoryInterval) != nil {
			return nil
		}
	}
}
