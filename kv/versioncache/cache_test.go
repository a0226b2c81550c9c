package versioncache

import (
	"fmt"
	"math"
	"testing"

	"github.com/cairndb/cairn/internal/base"
)

// A cache may forget, but never returns anything other than the last value of a key in its scope.
func TestGetReturnsTheLastPutOrNothing(t *testing.T) {
	c, r := New(64<<10, 1), base.NewRand(1)
	scopes := []Scope{c.NewScope(), c.NewScope()}
	want := []map[string]Latest{{}, {}}
	var hits, evicted int
	for n := range int64(200_000) {
		i, key := r.Int63n(2), fmt.Append(nil, r.Int63n(2000))
		switch x := r.Int63n(20_000); {
		case x == 0:
			scopes[i], want[i] = c.NewScope(), map[string]Latest{}
		case x < 1000:
			scopes[i].Drop(key)
			delete(want[i], string(key))
		case x < 10_000:
			v := Latest{Create: base.Revision(n), Version: math.MaxUint32 + 1 - r.Int63n(20), Lease: -n}
			scopes[i].Put(key, v)
			want[i][string(key)] = v
		}
		got, cached := scopes[i].Get(key)
		switch last, put := want[i][string(key)]; {
		case cached && (!put || got != last):
			t.Fatalf("step %d: got %+v for key %s, want %+v or nothing", n, got, key, last)
		case cached:
			hits++
		case put:
			evicted++
		}
	}
	if hits == 0 || evicted == 0 {
		t.Errorf("got %d hits and %d evicted keys, want both", hits, evicted)
	}
}

func TestMemoryFollowsTheKeysUpToTheLimit(t *testing.T) {
	const limit = 1 << 20 // 32,768 keys
	for _, c := range []struct{ keys, maxBytes, minHits int }{
		{1000, 128 << 10, 980},
		{31_250, limit, 27_000},
		{100_000, limit, 32_000},
	} {
		cache := New(limit, 1)
		s, hits, bytes := cache.NewScope(), 0, 0
		for n := range c.keys {
			s.Put(fmt.Append(nil, n), Latest{Version: 1})
		}
		for n := range c.keys {
			if _, ok := s.Get(fmt.Append(nil, n)); ok {
				hits++
			}
		}
		for i := range cache.shards {
			bytes += len(cache.shards[i].buckets) * bucketBytes
		}
		if bytes > c.maxBytes || hits < c.minHits {
			t.Errorf("%d keys: got %d bytes and %d hits, want at most %d and at least %d",
				c.keys, bytes, hits, c.maxBytes, c.minHits)
		}
	}
}
