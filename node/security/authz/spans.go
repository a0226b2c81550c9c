package authz

import (
	"bytes"
	"slices"
	"sort"

	"github.com/cairndb/cairn/internal/assert"
)

// span is the keys in [start, end). A nil end is the end of the keyspace.
type span struct{ start, end []byte }

// spans is a set of keys: sorted spans that neither overlap nor touch.
type spans []span

// allKeys holds every key. The empty key does not exist.
var allKeys = spans{{start: []byte{0}}}

// spanOf returns the span of etcd's key and range_end. An empty range is treated as the single key, so that every
// request needs some permission.
func spanOf(key, rangeEnd []byte) span {
	if len(key) == 0 {
		key = allKeys[0].start
	}
	switch {
	case isOpenEnd(rangeEnd):
		return span{key, nil}
	case bytes.Compare(key, rangeEnd) < 0:
		return span{key, rangeEnd}
	}
	return span{key, append(slices.Clip(key), 0)}
}

// isOpenEnd reports whether a range_end means "all keys from the key on".
func isOpenEnd(rangeEnd []byte) bool { return len(rangeEnd) == 1 && rangeEnd[0] == 0 }

// reaches reports whether s ends at or after end.
func (s span) reaches(end []byte) bool {
	return s.end == nil || end != nil && bytes.Compare(s.end, end) >= 0
}

// union returns the keys that are in any of all, which it reorders.
func union(all []span) (out spans) {
	slices.SortFunc(all, func(a, b span) int { return bytes.Compare(a.start, b.start) })
	for _, s := range all {
		switch last := len(out) - 1; {
		case last < 0 || !out[last].reaches(s.start):
			out = append(out, s)
		case !out[last].reaches(s.end):
			out[last].end = s.end
		}
	}
	for i := 1; assert.Expensive && i < len(out); i++ {
		assert.Debug(!out[i-1].reaches(out[i].start), "the spans of a set overlap or touch")
	}
	return out
}

// contains reports whether all keys of s are in the set.
func (set spans) contains(s span) bool {
	after := sort.Search(len(set), func(i int) bool { return bytes.Compare(set[i].start, s.start) > 0 })
	return after > 0 && set[after-1].reaches(s.end)
}

func (set spans) containsAll(other spans) bool {
	return !slices.ContainsFunc(other, func(s span) bool { return !set.contains(s) })
}

func (set spans) containsKeys(keys [][]byte) bool {
	return !slices.ContainsFunc(keys, func(key []byte) bool { return !set.contains(spanOf(key, nil)) })
}
