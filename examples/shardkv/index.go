package shardkv

import (
	"slices"
	"sort"
	"sync"

	"github.com/cairndb/cairn/shard"
)

// index finds the local copy of a partitioned shard by key. The entry of a dropped copy stays until it is replaced.
type index struct {
	mu     sync.RWMutex
	shards []shard.Part // in key order, without overlaps; the positions are unused
}

// replace adds shards, and removes those that they overlap, in one step.
func (x *index) replace(shards ...shard.Part) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, p := range shards {
		x.shards = slices.DeleteFunc(x.shards, func(old shard.Part) bool { return old.Span.Overlaps(p.Span) })
		x.shards = slices.Insert(x.shards, x.after(p.Span.Start), p)
	}
}

func (x *index) find(k string) (_ shard.ID, found bool) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	if i := x.after(k) - 1; i >= 0 && x.shards[i].Span.Contains([]byte(k)) {
		return x.shards[i].ID, true
	}
	return 0, false
}

// after returns the position of the first shard that starts above a key.
func (x *index) after(k string) int {
	return sort.Search(len(x.shards), func(i int) bool { return x.shards[i].Span.Start > k })
}

// lockCopyAt is like lockCopy, for the local copy whose span contains a key. It creates no copy.
func (d *DB) lockCopyAt(k string) *replica {
	for id, found := d.index.find(k); found; {
		r := d.lockCopy(id, false /* create */)
		if r.partitioned() && r.span().Contains([]byte(k)) {
			return r
		}
		r.mu.Unlock()
		id, found = d.index.find(k) // a cut may have replaced the copy in the meantime
		found = found && id != r.id
	}
	r := d.newReplica(0)
	r.mu.Lock()
	return r
}
