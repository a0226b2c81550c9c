// Package versioncache remembers the latest version of recently written keys, without their values, so that the next
// put of such a key needs no lookup in the engine. All ranges of a node share one cache, so its memory goes to the
// ranges that are in use.
//
// A key takes 32 bytes whatever its length, and the cache has no pointers for the garbage collector to follow. It
// identifies a key by 101 bits of a salted SHA-256. With a million keys, a lookup finds a wrong one with a probability
// of 2^-81.
package versioncache

import (
	"crypto/sha256"
	"encoding/binary"
	"math"
	"sync"
	"sync/atomic"

	"github.com/cairndb/cairn/internal/base"
)

// Latest is the latest version of a key. Version is 0 if the key does not exist.
type Latest struct {
	Create  base.Revision
	Version int64
	Lease   int64
}

// Cache is a set-associative cache that grows up to a fixed size. It is safe for concurrent use.
type Cache struct {
	salt       uint64
	scopes     atomic.Uint64
	maxBuckets int // per shard
	shards     [shards]shard
}

// Each shard has its own lock, and grows on its own, which keeps the pauses short.
const (
	shards      = 64
	ways        = 8 // entries per bucket
	bucketBytes = ways * 32
)

type shard struct {
	mu      sync.Mutex
	buckets []bucket // the length is a power of two
	used    int
	evicted int // counts evictions, to choose the next victim
}

type bucket struct {
	tags    [ways]uint64 // 0: free
	entries [ways]entry
}

// entry is a cached version. The key's hash is split in two: 64 bits are the tag in the bucket, and 32 more are check.
type entry struct {
	check, version uint32
	create         base.Revision
	lease          int64
}

// New returns a cache that grows to at most max(bytes, 16 KiB). salt should be random; it never affects what Get
// returns for a key that is cached.
func New(bytes int, salt uint64) *Cache {
	return &Cache{salt: salt, maxBuckets: max(1, bytes/shards/bucketBytes)}
}

// Bytes returns the memory that the cache takes now. It never shrinks.
func (c *Cache) Bytes() (n int64) {
	for i := range c.shards {
		sh := &c.shards[i]
		sh.mu.Lock()
		n += int64(len(sh.buckets)) * bucketBytes
		sh.mu.Unlock()
	}
	return n
}

// Scope is a namespace within a cache. The entries of a scope that is no longer used are eventually evicted.
type Scope struct {
	cache *Cache
	id    uint64
}

// NewScope returns an empty scope.
func (c *Cache) NewScope() Scope { return Scope{c, c.scopes.Add(1)} }

// NewSibling returns an empty scope of the same cache.
func (s Scope) NewSibling() Scope { return s.cache.NewScope() }

// lock returns the locked shard of a key, and the two parts of the key's hash.
func (s Scope) lock(key []byte) (sh *shard, tag uint64, check uint32) {
	var buf [128]byte
	order := binary.LittleEndian
	sum := sha256.Sum256(append(order.AppendUint64(order.AppendUint64(buf[:0], s.cache.salt), s.id), key...))
	sh = &s.cache.shards[sum[12]%shards]
	sh.mu.Lock()
	return sh, order.Uint64(sum[:]) | 1<<63, order.Uint32(sum[8:])
}

// find returns the bucket of a hash, and the index of the hash in that bucket, or -1 if it is absent.
func (sh *shard) find(tag uint64, check uint32) (*bucket, int) {
	if len(sh.buckets) == 0 {
		sh.buckets = make([]bucket, 1)
	}
	b := &sh.buckets[tag&uint64(len(sh.buckets)-1)]
	for i, t := range &b.tags {
		if t == tag && b.entries[i].check == check {
			return b, i
		}
	}
	return b, -1
}

// Get returns what was last put for a key, or false if that was evicted.
func (s Scope) Get(key []byte) (Latest, bool) {
	sh, tag, check := s.lock(key)
	defer sh.mu.Unlock()
	b, i := sh.find(tag, check)
	if i < 0 {
		return Latest{}, false
	}
	e := &b.entries[i]
	return Latest{e.create, int64(e.version), e.lease}, true
}

// Put sets the latest version of a key. It may evict another key.
func (s Scope) Put(key []byte, v Latest) {
	if v.Version > math.MaxUint32 {
		s.Drop(key)
		return
	}
	sh, tag, check := s.lock(key)
	defer sh.mu.Unlock()
	if sh.used > len(sh.buckets)*ways/2 && 2*len(sh.buckets) <= s.cache.maxBuckets {
		sh.grow()
	}
	sh.put(tag, entry{check, uint32(v.Version), v.Create, v.Lease})
}

func (sh *shard) put(tag uint64, e entry) {
	b, i := sh.find(tag, e.check)
	for free := 0; i < 0 && free < ways; free++ {
		if b.tags[free] == 0 {
			i = free
			sh.used++
		}
	}
	if i < 0 {
		sh.evicted++
		i = sh.evicted % ways
	}
	b.tags[i], b.entries[i] = tag, e
}

func (sh *shard) grow() {
	old := sh.buckets
	sh.buckets, sh.used = make([]bucket, 2*len(old)), 0
	for i := range old {
		for j, tag := range &old[i].tags {
			if tag != 0 {
				sh.put(tag, old[i].entries[j])
			}
		}
	}
}

// Drop forgets a key.
func (s Scope) Drop(key []byte) {
	sh, tag, check := s.lock(key)
	defer sh.mu.Unlock()
	if b, i := sh.find(tag, check); i >= 0 {
		b.tags[i] = 0
		sh.used--
	}
}
