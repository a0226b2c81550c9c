package cluster

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/splitprobe"
	"github.com/cairndb/cairn/shard"
)

// scanner overwrites a fixed set of keys, between which shards split, and checks scans over all of them. It is safe for
// concurrent use.
type scanner struct {
	cutter *Cutter
	kv     *shardkv.Client

	mu      sync.Mutex
	written map[string]shard.Position // of the latest acknowledged write of each key
}

const (
	scanPrefix, scanKeys = "m", 16
	scansSeeKeysOnce     = "scans see each key once"
	// scanValueBytes makes the keys exceed lowLimits.
	scanValueBytes = 1 << 10
	// slowReader is the longest pause of a scan after an item. It gives cuts the time to overtake the scan.
	slowReader = 200 * time.Millisecond
)

func scanKey(i int64) string { return fmt.Sprintf("%s%02d", scanPrefix, i%scanKeys) }

// newScanner creates all keys.
func newScanner(ctx context.Context, t *Cutter) (*scanner, error) {
	s := &scanner{cutter: t, kv: t.cluster.Group.KV.current, written: map[string]shard.Position{}}
	for i := range int64(scanKeys) {
		if err := Eventually(ctx, func(ctx context.Context) error { return s.write(ctx, i) }); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// write makes the nth write. It must not be called concurrently.
func (s *scanner) write(ctx context.Context, n int64) error {
	ctx, cancel := s.cutter.cluster.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	key, value := scanKey(n), make([]byte, scanValueBytes)
	result, err := s.kv.DoKey(ctx, key, &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(key), Value: value}}})
	if err == nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.written[key] = shard.Position{Epoch: shard.Epoch(result.Epoch), Offset: result.Offset}
	}
	return err
}

// scan reads all keys, and records a wrong result. It returns an error if the scan did not finish.
func (s *scanner) scan(ctx context.Context, r *base.Rand) error {
	t := s.cutter
	ctx, cancel := t.cluster.WithTimeout(ctx, ChangeTimeout)
	defer cancel()
	s.mu.Lock()
	written := maps.Clone(s.written)
	s.mu.Unlock()
	var items []*kvpb.Item
	for item, err := range s.kv.Scan(ctx, scanPrefix, string(PrefixEnd(scanPrefix))) {
		if err != nil {
			return err
		}
		items = append(items, item)
		Sleep(ctx, time.Duration(r.Int63n(int64(slowReader))))
	}
	t.withJournal(func(j *splitprobe.Journal) {
		t.counts.Scans++
		discarded := func(key string) bool { return t.Async && j.Discarded(t.point(key), written[key]) }
		if err := checkScan(items, written, discarded); err != nil {
			t.cluster.RecordViolation(scansSeeKeysOnce, "%v", err)
		}
	})
	return nil
}

// checkScan returns an error unless a scan has returned each key once, and no older version than was written before it.
func checkScan(items []*kvpb.Item, written map[string]shard.Position, discarded func(key string) bool) error {
	seen := map[string]int{}
	for _, item := range items {
		key := string(item.Key)
		seen[key]++
		if at, ok := written[key]; !ok {
			return fmt.Errorf("got the key %q, which was never written", key)
		} else if item.Modified < at.Offset && !discarded(key) {
			return fmt.Errorf("got the key %q from offset %d after a write at %+v", key, item.Modified, at)
		}
	}
	for key := range written {
		if seen[key] != 1 {
			return fmt.Errorf("got the key %q %d times", key, seen[key])
		}
	}
	return nil
}
