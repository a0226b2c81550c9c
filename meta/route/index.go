// Package route finds the range that contains a key, and the node to ask.
//
// Each range stores its own descriptor. The `meta` keyspace indexes the descriptors by keyspace and end key, and
// `root`, a single range that never splits, indexes `meta`. So a lookup takes at most three hops: root, meta, the
// range. The indexes and the Cache may be stale. A range rejects requests for keys outside its span, and returns the
// descriptors that it knows; they update the cache, and the request continues from there. Correctness never depends on
// the result of a lookup.
//
// Lookup and Retry are state machines without I/O: they return what to ask or wait for, and the caller does it.
package route

import (
	"bytes"
	"encoding/binary"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// This byte precedes the end key, and orders the end of the keyspace after every key.
const (
	endAtKey      = 1
	endOfKeyspace = 2
)

// IndexKeyspace returns the keyspace that indexes the ranges of ks: `meta`, or `root` for the ranges of `meta`. It
// returns false for `root`, which no index contains; nodes learn its descriptor when they join.
func IndexKeyspace(ks base.KeyspaceID) (base.KeyspaceID, bool) {
	switch ks {
	case base.KeyspaceRoot:
		return 0, false
	case base.KeyspaceMeta:
		return base.KeyspaceRoot, true
	}
	return base.KeyspaceMeta, true
}

// IndexPrefix returns the common prefix of the index keys of ks.
func IndexPrefix(ks base.KeyspaceID) []byte { return binary.BigEndian.AppendUint64(nil, uint64(ks)) }

// IndexKey returns the index key of the range of ks that ends at end, where an empty end is the end of the keyspace.
// The keys order by keyspace, then by end.
func IndexKey(ks base.KeyspaceID, end []byte) []byte {
	k := binary.BigEndian.AppendUint64(make([]byte, 0, 9+len(end)), uint64(ks))
	if len(end) == 0 {
		return append(k, endOfKeyspace)
	}
	return append(append(k, endAtKey), end...)
}

// DecodeIndexKey is the inverse of IndexKey.
func DecodeIndexKey(k []byte) (ks base.KeyspaceID, end []byte, ok bool) {
	if len(k) < 9 {
		return 0, nil, false
	}
	ks = base.KeyspaceID(binary.BigEndian.Uint64(k))
	switch {
	case k[8] == endOfKeyspace && len(k) == 9:
		return ks, nil, true
	case k[8] == endAtKey && len(k) > 9:
		return ks, bytes.Clone(k[9:]), true
	}
	return 0, nil, false
}

// DescriptorKey returns the index key of a descriptor.
func DescriptorKey(d *metapb.RangeDescriptor) []byte {
	return IndexKey(base.KeyspaceID(d.GetKeyspaceId()), d.GetEnd())
}

// IndexSpan returns the index span whose first entry is the range of ks that contains key.
func IndexSpan(ks base.KeyspaceID, key []byte) (start, end []byte) {
	start = binary.BigEndian.AppendUint64(make([]byte, 0, 10+len(key)), uint64(ks))
	// A range that contains key ends after it. The first possible end is key followed by a zero byte.
	start = append(append(append(start, endAtKey), key...), 0)
	end = append(IndexKey(ks, nil), 0)
	return start, end
}
