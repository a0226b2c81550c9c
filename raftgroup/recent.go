package raftgroup

import (
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
)

// recentEntries caches the tail of a log: all unapplied entries, and on a leader some applied ones for followers that
// are slightly behind. Entries go from append to apply through this cache. Only older entries are read from the
// LogStore: after a restart, or for a follower that was down or lags behind a new leader. The cached entries are
// consecutive and end at the last index of the log.
type recentEntries struct {
	entries []*raftpb.Entry
	bytes   int // total size of the entries' data
}

// append adds entries, and first removes cached entries from entries[0].Index on.
func (r *recentEntries) append(entries []*raftpb.Entry) {
	first := entries[0].GetIndex()
	if n := len(r.entries); n > 0 {
		switch start := r.entries[0].GetIndex(); {
		case first <= start || first > start+uint64(n):
			r.reset()
		default:
			r.cut(int(first - start))
		}
	}
	r.entries = append(r.entries, entries...)
	for _, e := range entries {
		r.bytes += len(e.GetData())
	}
}

// cut keeps the first n entries.
func (r *recentEntries) cut(n int) {
	for _, e := range r.entries[n:] {
		r.bytes -= len(e.GetData())
	}
	clear(r.entries[n:])
	r.entries = r.entries[:n]
}

func (r *recentEntries) reset() { *r = recentEntries{} }

// shrink drops the oldest applied entries while the cache exceeds keepBytes.
func (r *recentEntries) shrink(applied uint64, keepBytes int) {
	n := 0
	for ; n < len(r.entries) && r.bytes > keepBytes && r.entries[n].GetIndex() <= applied; n++ {
		r.bytes -= len(r.entries[n].GetData())
		r.entries[n] = nil
	}
	r.entries = r.entries[n:]
	assert.Debug(r.bytes >= 0 && (len(r.entries) > 0 || r.bytes == 0), "the size of the cached entries is wrong")
}

// slice returns the entries [lo, hi), limited like LogStore.Entries, or nil if some are not cached.
func (r *recentEntries) slice(lo, hi, maxBytes uint64) []*raftpb.Entry {
	if len(r.entries) == 0 || lo < r.entries[0].GetIndex() ||
		hi > r.entries[0].GetIndex()+uint64(len(r.entries)) || lo >= hi {
		return nil
	}
	from := lo - r.entries[0].GetIndex()
	held := r.entries[from : from+hi-lo : from+hi-lo]
	var size uint64
	for i, e := range held {
		size += uint64(proto.Size(e))
		if size > maxBytes && i > 0 {
			return held[:i:i]
		}
	}
	return held
}
