// Package etcdsnap converts between the snapshots of etcd and of Cairn. Keys keep their history, revisions and leases,
// so watches and sessions continue on the other system. Users, roles, members and alarms are left out.
//
// An etcd snapshot is a member's database (bbolt), followed by its SHA-256. Three of its buckets matter here:
//
//	key    position, and 't' for a deletion → mvccpb.KeyValue
//	lease  lease ID → lease ID and TTL
//	meta   "scheduledCompactRev", "finishedCompactRev" → position
//
// etcd orders versions by revision and Cairn by key, so both directions hold all versions in memory.
package etcdsnap

import (
	"encoding/binary"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
)

// Data is the content of an etcd cluster, or of one keyspace.
type Data struct {
	Revision  base.Revision
	compacted base.Revision // -1 if there was no compaction
	versions  []version
	leases    []*kvpb.LeaseRecord
}

type version struct {
	key []byte
	eval.Record
}

// etcdLease stands in for the type in which etcd stores a lease, to avoid a dependency on etcd's server module. The two
// types have the same field numbers. Despite its name, Remaining_TTL holds the granted TTL.
type etcdLease = pb.LeaseCheckpoint

// Names in etcd's database.
const (
	keyBucket           = "key"
	leaseBucket         = "lease"
	metaBucket          = "meta"
	scheduledCompaction = "scheduledCompactRev"
	finishedCompaction  = "finishedCompactRev"
)

// A position is a revision, '_', and the number of a write within the revision. Both numbers have eight bytes,
// big-endian.
const (
	positionLen   = 8 + 1 + 8
	tombstoneMark = 't'
)

func position(revision base.Revision, sub uint64) []byte {
	return binary.BigEndian.AppendUint64(append(binary.BigEndian.AppendUint64(nil, uint64(revision)), '_'), sub)
}

func revisionOf(position []byte) base.Revision {
	return base.Revision(binary.BigEndian.Uint64(position))
}
