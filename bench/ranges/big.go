package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/peer"
)

// The lifecycle of a large keyspace. It is filled through the public client and splits automatically, is verified by concurrent reads and scans,
// and is emptied, after which its ranges should merge.
const (
	bigKeyspace     = "big"
	bigSplitWait    = 20 * time.Second // after filling, for the last splits
	bigMergeTimeout = 10 * time.Minute // after deleting all keys
	logInterval     = 5 * time.Second
)

// bigRun is the state of a run.
type bigRun struct {
	s  *Suite
	c  *peer.Cluster
	cs conns
	l  *loader

	reads, scans atomic.Int64 // number of verified reads and scans
}

func (s *Suite) big(ctx context.Context) (err error) {
	c, cs, err := s.connect(ctx, "big")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cs.close(), c.Stop()) }()
	if _, err := cs.admin().CreateKeyspace(ctx, &clusterpb.CreateKeyspaceRequest{Name: bigKeyspace}); err != nil {
		return err
	}
	b := &bigRun{s: s, c: c, cs: cs, l: &loader{conns: cs, keyspace: bigKeyspace, valueBytes: s.ValueBytes, seed: s.Seed}}
	for _, step := range []func(context.Context) error{b.fill, b.checkFilled, b.deleteAll, b.waitForMerges} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return nil
}

// fill stores all keys while other goroutines verify them.
func (b *bigRun) fill(ctx context.Context) error {
	during, stop := context.WithCancel(ctx)
	defer stop()
	verified := make(chan error, 2)
	go func() { verified <- b.verifyReads(during) }()
	go func() { verified <- b.verifyScans(during) }()
	done := make(chan error, 1)
	start := time.Now()
	go func() { done <- b.l.store(ctx, b.s.ScanKeys) }()
	tick := time.NewTicker(logInterval)
	defer tick.Stop()
	for stored := false; !stored; {
		select {
		case err := <-verified:
			return fmt.Errorf("during filling: %w", err)
		case err := <-done:
			if err != nil {
				return err
			}
			stored = true
		case <-tick.C:
			if err := b.logState(ctx, "filling"); err != nil {
				return err
			}
		}
	}
	took := time.Since(start)
	stop()
	if err := errors.Join(<-verified, <-verified); err != nil {
		return fmt.Errorf("during filling: %w", err)
	}
	_, err := fmt.Fprintf(b.s.Out, "big: %d keys stored in %s, %.0f/s; %d reads and %d scans verified\n", b.s.ScanKeys,
		took.Round(time.Millisecond), float64(b.s.ScanKeys)/took.Seconds(), b.reads.Load(), b.scans.Load())
	return err
}

// checkFilled waits for the last splits, and then checks all keys and prints their distribution.
func (b *bigRun) checkFilled(ctx context.Context) error {
	for end := time.Now().Add(bigSplitWait); time.Now().Before(end); {
		if err := wait(ctx, logInterval); err != nil {
			return err
		}
		if err := b.logState(ctx, "filled"); err != nil {
			return err
		}
	}
	v, took, err := b.scan(ctx)
	if err != nil {
		return err
	}
	if v.found != b.l.stored {
		return fmt.Errorf("scan: got %d keys with checksum %x, want %d with %x", v.found.count, v.found.sum, b.l.stored.count, b.l.stored.sum)
	}
	if _, err = fmt.Fprintf(b.s.Out, "big: scan of all %d keys in %s, %.0f/s, checksum %x is correct\n", v.found.count,
		took.Round(time.Millisecond), float64(v.found.count)/took.Seconds(), v.found.sum); err != nil {
		return err
	}
	return b.balance(ctx)
}

// balance prints the distribution of keys and leaders. All keys have the same size.
func (b *bigRun) balance(ctx context.Context) error {
	resp, err := b.cs.admin().ListRanges(ctx, &clusterpb.ListRangesRequest{Keyspace: bigKeyspace})
	if err != nil {
		return err
	}
	var counts []int64
	var sum int64
	for _, r := range resp.Ranges {
		key, end := string(r.Descriptor_.Start), string(r.Descriptor_.End)
		if key == "" {
			key = "\x00"
		}
		if end == "" {
			end = "\x00"
		}
		got, err := b.cs.at(0).Get(withKeyspace(ctx, bigKeyspace), key, clientv3.WithRange(end), clientv3.WithCountOnly())
		if err != nil {
			return err
		}
		counts, sum = append(counts, got.Count), sum+got.Count
	}
	if sum != b.l.stored.count {
		return fmt.Errorf("got %d keys in all ranges, want %d", sum, b.l.stored.count)
	}
	st, err := b.state(ctx)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintf(b.s.Out, "big: %d ranges with %d to %d keys (ratio %.2f); leaders per node: %v\n", len(counts),
		slices.Min(counts), slices.Max(counts), float64(slices.Max(counts))/float64(max(1, slices.Min(counts))), st.leaders)
	return err
}

// deleteAll deletes all keys, one range at a time.
func (b *bigRun) deleteAll(ctx context.Context) error {
	start, deleted := time.Now(), int64(0)
	for key := "\x00"; key != ""; {
		resp, err := b.cs.admin().ListRanges(ctx, &clusterpb.ListRangesRequest{Keyspace: bigKeyspace})
		if err != nil {
			return err
		}
		end := "\x00" // the end of the keyspace
		for _, r := range resp.Ranges {
			d := r.Descriptor_
			if string(d.Start) <= key && (len(d.End) == 0 || key < string(d.End)) && len(d.End) > 0 {
				end = string(d.End)
			}
		}
		n, err := b.delete(ctx, key, end)
		if err != nil {
			return fmt.Errorf("deleting keys from %q: %w", key, err)
		}
		if deleted += n; end == "\x00" {
			break
		}
		key = end
	}
	left, err := b.cs.at(0).Get(withKeyspace(ctx, bigKeyspace), "\x00", clientv3.WithFromKey(), clientv3.WithCountOnly())
	if err != nil {
		return err
	}
	if deleted != b.l.stored.count || left.Count != 0 {
		return fmt.Errorf("deleted %d keys with %d remaining, want %d deleted", deleted, left.Count, b.l.stored.count)
	}
	_, err = fmt.Fprintf(b.s.Out, "big: %d keys deleted in %s\n", deleted, time.Since(start).Round(time.Millisecond))
	return err
}

// delete deletes a span of one range, with one request per deleteKeys keys, since a command writes a single batch.
func (b *bigRun) delete(ctx context.Context, from, to string) (deleted int64, err error) {
	const deleteKeys = 10_000
	ctx = withKeyspace(ctx, bigKeyspace)
	for {
		var end string
		err := retry(ctx, func(try int) error {
			page, err := b.cs.at(try).Get(ctx, from, clientv3.WithRange(to), clientv3.WithLimit(deleteKeys), clientv3.WithKeysOnly())
			if err != nil {
				return err
			}
			if end = to; page.More {
				end = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
			}
			return nil
		})
		if err != nil {
			return deleted, err
		}
		err = retry(ctx, func(try int) error {
			resp, err := b.cs.at(try).Delete(ctx, from, clientv3.WithRange(end))
			if err == nil {
				deleted += resp.Deleted
			}
			return err
		})
		if err != nil || end == to {
			return deleted, err
		}
		from = end
	}
}

// waitForMerges compacts the deletions, since deleted data counts as size until then, and prints the number of ranges that remain.
func (b *bigRun) waitForMerges(ctx context.Context) error {
	err := retry(withKeyspace(ctx, bigKeyspace), func(try int) error {
		ctx := withKeyspace(ctx, bigKeyspace)
		last, err := b.cs.at(try).Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithLimit(1), clientv3.WithKeysOnly())
		if err == nil {
			_, err = b.cs.at(try).Compact(ctx, last.Header.Revision)
		}
		return err
	})
	if err != nil {
		return err
	}
	first, err := countRanges(ctx, b.cs, bigKeyspace)
	if err != nil {
		return err
	}
	start := time.Now()
	for n := first; time.Since(start) < bigMergeTimeout && n > 1; {
		if err := wait(ctx, logInterval); err != nil {
			return err
		}
		if err := b.logState(ctx, "emptied"); err != nil {
			return err
		}
		if n, err = countRanges(ctx, b.cs, bigKeyspace); err != nil {
			return err
		}
	}
	left, err := countRanges(ctx, b.cs, bigKeyspace)
	if err != nil {
		return err
	}
	note := ""
	if left == first && first > 1 {
		note = "; this build may not merge ranges automatically"
	}
	_, err = fmt.Fprintf(b.s.Out, "big: %d of %d ranges remain %s after the deletions%s\n", left, first, time.Since(start).Round(time.Second), note)
	return err
}

// state is the state of the keyspace.
type state struct {
	ranges  int
	leaders [peer.Nodes]int
	disk    uint64
}

func (b *bigRun) state(ctx context.Context) (st state, err error) {
	if st.ranges, err = countRanges(ctx, b.cs, bigKeyspace); err != nil {
		return st, err
	}
	for i := range st.leaders {
		resp, err := clusterpb.NewClusterClient(b.cs.at(i).ActiveConnection()).NodeStatus(ctx, &clusterpb.NodeStatusRequest{Ranges: true})
		if err != nil {
			return st, err
		}
		for _, r := range resp.Replicas {
			if r.Leader && len(resp.Replicas) > 0 && r.Descriptor_.KeyspaceId >= firstFreeKeyspace {
				st.leaders[i]++
			}
		}
		st.disk += resp.GetStore().GetDiskBytes()
	}
	return st, nil
}

// firstFreeKeyspace is the lowest id of a keyspace created by a user. Here there is only one.
const firstFreeKeyspace = 100 // base.FirstFreeID

// logState logs the state of the run.
func (b *bigRun) logState(ctx context.Context, doing string) error {
	st, err := b.state(ctx)
	if err != nil {
		return err
	}
	u, err := b.c.Usage()
	if err != nil {
		return err
	}
	b.l.mu.Lock()
	stored := b.l.stored.count
	b.l.mu.Unlock()
	b.s.Logf("%s: %d keys, %d ranges, leaders per node %v, %.1f GB on disk, %.0f MB of memory; %d reads and %d scans verified", doing, stored,
		st.ranges, st.leaders, float64(st.disk)/1e9, float64(u.Anon)/1e6, b.reads.Load(), b.scans.Load())
	return b.c.Check()
}

// verifyReads reads random keys until ctx ends. A key has its value, or does not exist yet. A key that was read must not disappear.
func (b *bigRun) verifyReads(ctx context.Context) error {
	const pause = 2 * time.Millisecond // a few hundred reads per second, so that writes dominate the load
	random := rand.New(rand.NewPCG(b.s.Seed, 1))
	seen := map[int]bool{}
	for i := 0; ctx.Err() == nil; i++ {
		n := random.IntN(b.s.ScanKeys)
		if i%4 == 3 { // a key that was read before
			for n = range seen {
				break
			}
		}
		var resp *clientv3.GetResponse
		err := retry(ctx, func(try int) (err error) {
			resp, err = b.cs.at(i+try).Get(withKeyspace(ctx, bigKeyspace), load.Key(n))
			return err
		})
		switch {
		case ctx.Err() != nil:
			return nil
		case err != nil:
			return fmt.Errorf("reading key %d: %w", n, err)
		case len(resp.Kvs) == 0 && seen[n]:
			return fmt.Errorf("key %d has disappeared", n)
		case len(resp.Kvs) > 0:
			if err := b.l.check(resp.Kvs[0].Key, resp.Kvs[0].Value); err != nil {
				return err
			}
			if len(seen) < 100_000 {
				seen[n] = true
			}
		}
		b.reads.Add(1)
		if wait(ctx, pause) != nil {
			return nil
		}
	}
	return nil
}

// verifyScans scans all keys until ctx ends. A scan must include all keys acknowledged before its start, and no keys written after its end.
func (b *bigRun) verifyScans(ctx context.Context) error {
	for ctx.Err() == nil {
		b.l.mu.Lock()
		least := b.l.stored.count
		b.l.mu.Unlock()
		v, _, err := b.scan(ctx)
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
		b.l.mu.Lock()
		most := b.l.attempted.count
		b.l.mu.Unlock()
		if v.found.count < least || v.found.count > most {
			return fmt.Errorf("scan: got %d keys, want at least %d (acknowledged before it) and at most %d (sent before its end)", v.found.count, least, most)
		}
		b.scans.Add(1)
		if wait(ctx, time.Second) != nil {
			return nil
		}
	}
	return nil
}

func (b *bigRun) scan(ctx context.Context) (v *verifier, took time.Duration, err error) {
	err = retry(ctx, func(try int) error {
		v = &verifier{l: b.l, start: time.Now()}
		return v.stream(withKeyspace(ctx, bigKeyspace), b.cs.at(try))
	})
	return v, time.Since(v.start), err
}
