package store

import (
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
)

// tallyCache holds the most recently used tallies (eval.Tally) of all replicas. It is safe for concurrent use.
type tallyCache struct {
	mu      sync.Mutex
	entries []cachedTally // least recently used first
}

type cachedTally struct {
	*eval.Tally
	// A tally is used only by the replica that has made it, and only while the range keeps its descriptor. So it never
	// covers keys that have left the range, or a history that a snapshot has replaced.
	replica    *replica
	generation uint64
	bytes      int
	lastUsed   base.Instant
}

// readTallies implements eval.Tallies for one read.
type readTallies struct {
	store   *Store
	replica *replica
	view    *apply.View
}

// MarkBytes implements eval.Tallies.
func (readTallies) MarkBytes() int { return tallyMarkBytes }

// Find implements eval.Tallies. It returns the tallies in the order in which they were added.
func (r readTallies) Find(end []byte) (found []*eval.Tally) {
	c := &r.store.tallies
	c.mu.Lock()
	defer c.mu.Unlock()
	used := r.remove(string(end))
	for i := range used {
		used[i].lastUsed = r.store.Now()
		found = append(found, used[i].Tally)
	}
	c.entries = append(c.entries, used...)
	return found
}

// Add implements eval.Tallies.
func (r readTallies) Add(t *eval.Tally) {
	if !r.isValid() {
		return
	}
	c := &r.store.tallies
	c.mu.Lock()
	defer c.mu.Unlock()
	ofSpan := slices.DeleteFunc(r.remove(t.End), func(e cachedTally) bool { return e.Revision == t.Revision })
	ofSpan = append(ofSpan, cachedTally{
		Tally:      t,
		replica:    r.replica,
		generation: r.view.Descriptor.Generation,
		bytes:      t.Bytes(),
		lastUsed:   r.store.Now(),
	})
	c.entries = append(c.entries, ofSpan[max(0, len(ofSpan)-talliesPerSpan):]...)
	first, room := len(c.entries), r.store.cfg.Memory.ScaleCache(tallyCacheBytes)
	for first > 0 && len(c.entries)-first < maxTallies && c.entries[first-1].bytes <= room {
		first--
		room -= c.entries[first].bytes
	}
	c.entries = slices.Delete(c.entries, 0, first)
}

func (r readTallies) isValid() bool {
	return r.store.readIsValid(base.RangeID(r.view.Descriptor.RangeId), r.replica, r.view)
}

// check asserts that the span of a request has the same count with and without tallies.
func (r readTallies) check(request proto.Message) {
	req, _ := request.(*pb.RangeRequest)
	if req.GetLimit() <= 0 && !req.GetCountOnly() {
		return
	}
	count := &pb.RangeRequest{Key: req.Key, RangeEnd: req.RangeEnd, Revision: req.Revision, CountOnly: true}
	env := r.view.Env()
	plain, plainErr := eval.Range(r.store.eng, env, count)
	env.Tallies = r
	tallied, err := eval.Range(r.store.eng, env, count)
	assert.Debug(plainErr != nil || err != nil || plain.Count == tallied.Count || !r.isValid(), "a tally is wrong")
}

// remove takes the read's tallies with the given end out of the cache, which the caller has locked.
func (r readTallies) remove(end string) (removed []cachedTally) {
	c := &r.store.tallies
	c.entries = slices.DeleteFunc(c.entries, func(e cachedTally) bool {
		matches := e.End == end && e.generation == r.view.Descriptor.Generation && e.replica == r.replica
		if matches {
			removed = append(removed, e)
		}
		return matches
	})
	return removed
}

// expire drops the tallies that were not used recently.
func (c *tallyCache) expire(now base.Instant) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.entries = slices.DeleteFunc(c.entries, func(e cachedTally) bool { return now.Sub(e.lastUsed) > tallyTime })
}
