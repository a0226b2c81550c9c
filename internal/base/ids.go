// Package base defines the identifiers, errors, limits and the random source that all other packages use. It imports
// only the standard library and the generated messages of api.
package base

import (
	"fmt"
	"strconv"
	"strings"
	"time"
)

// NodeID identifies a node. It is never reused in a cluster; 0 is invalid.
type NodeID uint64

// RangeID identifies a range. It is never reused in a cluster; 0 is invalid.
type RangeID uint64

// ReplicaID identifies a replica of a range, and is its Raft ID. It is never reused in a range.
type ReplicaID uint64

// KeyspaceID identifies a keyspace.
type KeyspaceID uint64

// Incarnation counts the starts of a node's process. It is durable before the process sends its first message.
type Incarnation uint64

// Revision is the version of a write. Revisions are strictly increasing within a range.
type Revision int64

// Generation counts the changes of a range's descriptor.
type Generation uint64

// Keyspaces that exist in every cluster.
const (
	KeyspaceRoot    KeyspaceID = 1 // indexes meta; has a single range that never splits
	KeyspaceMeta    KeyspaceID = 2 // indexes the ranges of all other keyspaces
	KeyspaceSys     KeyspaceID = 3 // nodes, counters, operations
	KeyspaceDefault KeyspaceID = 4 // used by etcd clients; has one range, and revisions as in etcd
)

// FirstFreeID is the lowest ID for keyspaces and ranges created after bootstrap.
const FirstFreeID = 100

// Initial ranges, one for each keyspace that exists in every cluster.
const (
	RangeRoot    RangeID = 1
	RangeMeta    RangeID = 2
	RangeSys     RangeID = 3
	RangeDefault RangeID = 4
)

// String returns the keyspace's name, or a name derived from its ID.
func (k KeyspaceID) String() string {
	switch k {
	case KeyspaceRoot:
		return "root"
	case KeyspaceMeta:
		return "meta"
	case KeyspaceSys:
		return "sys"
	case KeyspaceDefault:
		return "default"
	}
	switch k & (singleKeyspace | managedKeyspace) {
	case singleKeyspace:
		return fmt.Sprintf("ks%ds", k.Number())
	case managedKeyspace:
		return fmt.Sprintf("ks%dm", k.Number())
	}
	return fmt.Sprintf("ks%d", uint64(k))
}

// ParseKeyspaceID is the inverse of KeyspaceID.String. It returns false for any other text.
func ParseKeyspaceID(name string) (KeyspaceID, bool) {
	for ks := KeyspaceRoot; ks <= KeyspaceDefault; ks++ {
		if ks.String() == name {
			return ks, true
		}
	}
	digits, ok := strings.CutPrefix(name, "ks")
	digits, single := strings.CutSuffix(digits, "s")
	digits, managed := strings.CutSuffix(digits, "m")
	n, err := strconv.ParseUint(digits, 10, 64)
	ks := KeyspaceID(n)
	if single {
		ks = ks.AsSingle()
	}
	if managed {
		ks = ks.AsManaged()
	}
	return ks, ok && err == nil && ks.String() == name // only the canonical name is accepted
}

// These bits give the kind of a keyspace that a user has created (see Single and Managed). The kind is part of the ID
// because it must be known wherever a command is applied, and never changes. If a single keyspace is converted to a
// sharded one, it keeps its ID, and only its descriptors record the conversion (meta/desc/convert.go).
const (
	singleKeyspace  KeyspaceID = 1 << 62
	managedKeyspace KeyspaceID = 1 << 61
)

// AsSingle returns the ID of the single keyspace with number k.
func (k KeyspaceID) AsSingle() KeyspaceID { return k | singleKeyspace }

// AsManaged returns the ID of the managed keyspace with number k.
func (k KeyspaceID) AsManaged() KeyspaceID { return k | managedKeyspace }

// Number returns the ID without the bits for its kind.
func (k KeyspaceID) Number() uint64 { return uint64(k &^ (singleKeyspace | managedKeyspace)) }

// Managed reports whether the ranges of the keyspace hold no keys, but stand for the shards of a database.
func (k KeyspaceID) Managed() bool { return k&managedKeyspace != 0 }

// Single reports whether the keyspace was created with a single range, whose revisions count 1, 2, 3, … as in etcd.
func (k KeyspaceID) Single() bool { return k == KeyspaceDefault || k&singleKeyspace != 0 }

// CanSplit reports whether the ranges of the keyspace may split, judging by its ID alone. It is false for a single
// keyspace even after a conversion. `sys` never splits, because a node's record and the counter of node IDs change in
// one transaction, which must be in one range.
func (k KeyspaceID) CanSplit() bool {
	return k != KeyspaceRoot && k != KeyspaceSys && !k.Single() && !k.Managed()
}

func (n NodeID) String() string    { return fmt.Sprintf("n%d", uint64(n)) }
func (r RangeID) String() string   { return fmt.Sprintf("r%d", uint64(r)) }
func (r ReplicaID) String() string { return fmt.Sprintf("%d", uint64(r)) }

// Instant is a point on a node's monotonic clock, in nanoseconds since an arbitrary start. Callers pass it to the
// deterministic core, which never reads a clock. Instants of different nodes are not comparable.
type Instant int64

// Add returns i moved by d.
func (i Instant) Add(d time.Duration) Instant { return i + Instant(d) }

// Sub returns the time from j to i.
func (i Instant) Sub(j Instant) time.Duration { return time.Duration(i - j) }

// Never is later than any real instant.
const Never Instant = 1<<63 - 1
