package shardkv

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/shard"
)

// hashBytes is the length of client.Hash. In a hash group, the client puts the hash in front of each key.
const hashBytes = 8

// request is a sample of a leader's load.
type request struct {
	point string
	at    time.Time
}

// splitKey returns a key that halves the bytes or the load of a shard, or nil.
func (d *DB) splitKey(id shard.ID, byLoad bool) ([]byte, error) {
	r := d.lockCopy(id, false /* create */)
	defer r.mu.Unlock()
	switch {
	case r.leader == nil:
		return nil, errNotLeader
	case !r.partitioned():
		return nil, nil
	case byLoad:
		return r.splitLoad(), nil
	}
	i, rest := 0, r.meta.Bytes/2
	for ; rest > r.chunks[i].bytes; i++ {
		rest -= r.chunks[i].bytes
	}
	return r.splitBeside(r.point(r.keyAfterBytes(d.pebble, r.chunks[i].start, rest)), nil), nil
}

// recordRequest remembers the key of a request that the leader serves.
func (r *replica) recordRequest(k []byte) {
	if l := r.leader; r.partitioned() {
		l.requests = append(l.requests, request{r.point(string(k)), time.Now()})
		l.requests = l.requests[max(0, len(l.requests)-maxLoadSamples):]
	}
}

// splitLoad returns a key that halves the latest requests, or nil.
func (r *replica) splitLoad() []byte {
	var requests []string
	for _, req := range r.leader.requests {
		if time.Since(req.at) < loadWindow {
			requests = append(requests, req.point)
		}
	}
	n := len(requests)
	if n < minLoadSamples {
		return nil
	}
	// If the keys only grow or only shrink, as in a log, all future requests go to one half.
	earlier, later := requests[:n/4], requests[n-n/4:]
	if slices.Max(earlier) < slices.Min(later) || slices.Max(later) < slices.Min(earlier) {
		return nil
	}
	sorted := slices.Sorted(slices.Values(requests))
	return r.splitBeside(sorted[n/2], sorted)
}

// splitBeside returns the boundary directly before or after a point, on the side that has more of the sorted requests.
// If neither side has any, it chooses a side with items. So two splits isolate a hot key, and then the result is nil.
func (r *replica) splitBeside(point string, requests []string) []byte {
	next := point + "\x00"
	if r.assignment.Keys.Partition == shard.ByHash {
		next = string(prefixEnd([]byte(point))) // empty after the highest hash
	}
	below, _ := slices.BinarySearch(requests, point)
	notAbove, _ := slices.BinarySearch(requests, point+"\x00")
	switch {
	case notAbove-below < len(requests)/8: // the point is not hot, so its side hardly matters
		return []byte(point)
	case len(requests)-notAbove > below:
		return []byte(next)
	case below > 0, point != "" && r.hasItems(shard.Span{End: point}):
		return []byte(point)
	case next != "" && r.hasItems(shard.Span{Start: next}):
		return []byte(next)
	}
	return nil
}

// point returns the part of a key by which requests are routed. A split cannot separate keys with the same point.
func (r *replica) point(k string) string {
	if r.assignment.Keys.Partition == shard.ByHash {
		return (k + string(make([]byte, hashBytes)))[:hashBytes]
	}
	return k
}

func (r *replica) hasItems(s shard.Span) bool {
	for range r.items(r.db.pebble, s) {
		return true
	}
	return false
}
