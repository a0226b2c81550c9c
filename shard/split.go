package shard

import (
	"context"
	"encoding/binary"

	"github.com/cespare/xxhash/v2"
)

// Partition is the way in which a group assigns keys to its shards.
type Partition int32

// The values equal those of metapb.ShardPartition.
const (
	// Modulo groups have a fixed number of shards, and the database assigns the keys. They never split.
	Modulo Partition = iota
	// ByKey gives each shard a span of keys, so scans are ordered.
	ByKey
	// ByHash gives each shard a span of the keys' hashes, so neighbouring keys spread over the shards.
	ByHash
)

// RoutingKey returns the value that decides which Span owns a key. For ByHash, that is the key's XXH64 with seed 0, as
// eight big-endian bytes. Otherwise it is key itself, not a copy.
func (p Partition) RoutingKey(key []byte) []byte {
	if p == ByHash {
		return binary.BigEndian.AppendUint64(nil, xxhash.Sum64(key))
	}
	return key
}

// Span is the interval [Start, End) of routing keys, in the order of their bytes. An empty End means no limit, so the
// zero Span contains every key.
type Span struct{ Start, End string }

// Contains reports whether a routing key is in the span.
func (s Span) Contains(routingKey []byte) bool {
	return s.Start <= string(routingKey) && (s.End == "" || string(routingKey) < s.End)
}

// Overlaps reports whether two spans have a key in common.
func (s Span) Overlaps(other Span) bool {
	return (other.End == "" || s.Start < other.End) && (s.End == "" || other.Start < s.End)
}

// Cut replaces one shard by two, or two by one. Both lists are ordered by key, and cover the same span.
type Cut struct{ From, To []Part }

// Part is a source or a result of a Cut.
type Part struct {
	ID       ID
	Span     Span
	Position Position // where the log of a source ends, or that of a result starts
}

// Splitter is an optional interface of a Storage. It lets the shards of a partitioned group split and merge. Agents
// offer it as the feature "split".
type Splitter interface {
	// SplitKey returns a routing key that halves the bytes of the leader's copy, or its recent requests if byLoad is
	// set. The key becomes the start of the right shard. SplitKey returns nil if no split helps.
	//
	// The key must be inside the span, and above its start. It has at most 1,024 bytes, and exactly eight in a ByHash
	// group. If one key gets most requests, isolate it: split at that key, and directly after it, and then return nil.
	SplitKey(ctx context.Context, id ID, byLoad bool) ([]byte, error)
	// PrepareCut does the slow part of a Cut while the shards still serve. An error cancels the change. The positions
	// are not known yet, and Cut may never follow. Writes continue until Cut, and the process may restart in between.
	// Cairn does not announce a cancellation, so discard the preparation at the source's next PrepareCut or Drop.
	PrepareCut(ctx context.Context, c Cut) error
	// Cut replaces the copies c.From by the copies c.To, atomically and durably. It fails unless each source is whole
	// at its Position. A repeated call changes nothing. Clients wait during Cut, so its duration must not depend on the
	// amount of data.
	//
	// All records of a source are committed, even if the copy has not applied them. Afterwards the sources are missing,
	// as after Drop. Each result is whole at its Position, neither leads nor follows, and has accepted no epoch above
	// that of its Position. After an error or a crash, either all sources or all results exist. A node that was
	// unreachable may get Cut without PrepareCut. If that call fails, the node copies the new shards instead.
	Cut(ctx context.Context, c Cut) error
}
