package routefeed

import (
	"encoding/base64"
	"encoding/binary"
	"slices"
)

// cursor identifies the routes that a client has, in terms that all nodes share. The zero cursor matches no routes.
type cursor struct {
	keyspace uint64
	// source is a hash of the cluster, the group, and the ranges of the index with their counts of recoveries. Only
	// revisions of the same source can be compared.
	source uint64
	// layout is a hash of the shards' IDs. The index does not record when a shard has ended, so a client with another
	// layout needs a whole map.
	layout    uint64
	revisions []int64 // of each range of the index, in key order
}

// String returns the cursor in a form that needs no escaping in a URL.
func (c cursor) String() string {
	b := binary.AppendUvarint(nil, c.keyspace)
	b = binary.AppendUvarint(b, c.source)
	b = binary.AppendUvarint(b, c.layout)
	for _, revision := range c.revisions {
		b = binary.AppendUvarint(b, uint64(revision))
	}
	return base64.RawURLEncoding.EncodeToString(b)
}

// parseCursor returns the zero cursor if the text is invalid, because a client may have kept a cursor of another
// version.
func parseCursor(text string) cursor {
	b, err := base64.RawURLEncoding.DecodeString(text)
	if err != nil {
		return cursor{}
	}
	var numbers []int64
	for len(b) > 0 {
		number, size := binary.Uvarint(b)
		if size <= 0 {
			return cursor{}
		}
		numbers, b = append(numbers, int64(number)), b[size:]
	}
	if len(numbers) < 4 {
		return cursor{}
	}
	return cursor{uint64(numbers[0]), uint64(numbers[1]), uint64(numbers[2]), numbers[3:]}
}

// covers reports whether the routes at c are known to be at least as new as those at other.
func (c cursor) covers(other cursor) bool {
	isReached := func(own, others int64) bool { return own >= others }
	return c.source == other.source && len(c.revisions) > 0 && slices.EqualFunc(c.revisions, other.revisions, isReached)
}
