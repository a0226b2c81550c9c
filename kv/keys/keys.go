package keys

import (
	"encoding/binary"

	"github.com/cairndb/cairn/internal/base"
)

// Span is [Start, End) of engine keys. Both must be set.
type Span struct{ Start, End []byte }

const (
	prefixStore      = 0x01
	prefixRaft       = 0x02
	prefixReplicated = 0x03
	prefixData       = 0x04

	storeIdentity    = 'i'
	storeIncarnation = 'n'
	storeAddressBook = 'a'
	storeConsent     = 'c'
	storeLineage     = 'l'
	storeSeen        = 's'
	storeOutdated    = 'o'
	storeSegments    = 'g'
	storeDivergences = 'd'
	storeRetention   = 'r'

	raftLastCommit = 'c'
	raftDiscarded  = 'd'
	raftLocal      = 'l'
	raftReplicaID  = 'r'
	raftShardCopy  = 's'
	raftTombstone  = 't'

	localCompacted   = 'c'
	localHardState   = 'h'
	localTruncated   = 'j'
	localLogEntry    = 'l'
	localUnconfirmed = 'u'

	rangeApplied         = 'a'
	rangeBulkDeletes     = 'b'
	rangeCounters        = 'c'
	rangeDescriptor      = 'd'
	rangeLeaseDetached   = 'e'
	rangeLeaseAttachment = 'g'
	rangeTxnIntent       = 'i'
	rangeLeaseKey        = 'k'
	rangeLease           = 'l'
	rangeLeaseGrants     = 'n'
	rangeLeaseClock      = 'o'
	rangeTxnRecords      = 't'
)

// StoreIdentity is the key of the store's metapb.StoreIdentity.
func StoreIdentity() []byte { return []byte{prefixStore, storeIdentity} }

// StoreIncarnation is the key of the node's incarnation, the number of its starts.
func StoreIncarnation() []byte { return []byte{prefixStore, storeIncarnation} }

// StoreAddressBook is the key of the store's metapb.AddressBook.
func StoreAddressBook() []byte { return []byte{prefixStore, storeAddressBook} }

// StoreConsent is the key under which this node records which node it has agreed to as the founder of its cluster.
func StoreConsent() []byte { return []byte{prefixStore, storeConsent} }

// StoreLineage is the key of the store's metapb.Lineage.
func StoreLineage() []byte { return []byte{prefixStore, storeLineage} }

// StoreOutdated is the key that marks the store as an old copy, which must not be used. Its value is the reason.
func StoreOutdated() []byte { return []byte{prefixStore, storeOutdated} }

// StoreSegments is the key that stores the numbers of the first and the last log segment.
func StoreSegments() []byte { return []byte{prefixStore, storeSegments} }

// StoreDivergences is the key of the store's nodepb.Divergences.
func StoreDivergences() []byte { return []byte{prefixStore, storeDivergences} }

// StoreRetention is the key that stores the ages of past revisions, for automatic compaction.
func StoreRetention() []byte { return []byte{prefixStore, storeRetention} }

// StoreSeen is the key that stores the latest process start (metapb.Start) that this node has seen of peer n.
func StoreSeen(n base.NodeID) []byte {
	return binary.BigEndian.AppendUint64([]byte{prefixStore, storeSeen}, uint64(n))
}

// DecodeStoreSeen is the inverse of StoreSeen.
func DecodeStoreSeen(k []byte) (n base.NodeID, ok bool) {
	if len(k) != 10 || k[0] != prefixStore || k[1] != storeSeen {
		return 0, false
	}
	return base.NodeID(binary.BigEndian.Uint64(k[2:])), true
}

// StoreSeenSpan contains the latest starts of all other nodes.
func StoreSeenSpan() Span {
	return Span{[]byte{prefixStore, storeSeen}, []byte{prefixStore, storeSeen + 1}}
}

// raftKey returns the prefix of a range's unreplicated keys of one kind, with capacity for extra more bytes.
func raftKey(sub byte, r base.RangeID, extra int) []byte {
	k := make([]byte, 2, 10+extra)
	k[0], k[1] = prefixRaft, sub
	return binary.BigEndian.AppendUint64(k, uint64(r))
}

// RaftHardState is the key of a replica's raftpb.HardState.
func RaftHardState(r base.RangeID) []byte { return append(raftKey(raftLocal, r, 1), localHardState) }

// RaftTruncated is the key of the index and term up to which a replica's log is truncated.
func RaftTruncated(r base.RangeID) []byte { return append(raftKey(raftLocal, r, 1), localTruncated) }

// RaftCompacted is the key of the compacted revision up to which a replica has removed unreadable versions.
func RaftCompacted(r base.RangeID) []byte { return append(raftKey(raftLocal, r, 1), localCompacted) }

// RaftUnconfirmed marks a replica that comes from a snapshot, and has not agreed with all others since.
func RaftUnconfirmed(r base.RangeID) []byte {
	return append(raftKey(raftLocal, r, 1), localUnconfirmed)
}

// RaftLogEntry is the key of an entry of a replica's log.
func RaftLogEntry(r base.RangeID, index uint64) []byte {
	return binary.BigEndian.AppendUint64(append(raftKey(raftLocal, r, 9), localLogEntry), index)
}

// DecodeRaftLogEntry is the inverse of RaftLogEntry.
func DecodeRaftLogEntry(k []byte) (r base.RangeID, index uint64, ok bool) {
	if len(k) != 19 || k[0] != prefixRaft || k[1] != raftLocal || k[10] != localLogEntry {
		return 0, 0, false
	}
	return base.RangeID(binary.BigEndian.Uint64(k[2:])), binary.BigEndian.Uint64(k[11:]), true
}

// RaftLogSpan contains exactly the entries of a replica's log.
func RaftLogSpan(r base.RangeID) Span {
	return Span{append(raftKey(raftLocal, r, 1), localLogEntry), append(raftKey(raftLocal, r, 1), localLogEntry+1)}
}

// UnreplicatedSpan contains the unreplicated state of a replica, except its id and tombstone.
func UnreplicatedSpan(r base.RangeID) Span {
	return Span{raftKey(raftLocal, r, 0), prefixEnd(raftKey(raftLocal, r, 0))}
}

// RaftDiscarded is the key of the position in the log segments before which all entries of a range are obsolete. Like
// the tombstone, it outlives the replica.
func RaftDiscarded(r base.RangeID) []byte { return raftKey(raftDiscarded, r, 0) }

// RaftLastCommit is the key of the last entry that a removed replica of the range knew to be committed. Like the
// tombstone, it outlives the replica.
func RaftLastCommit(r base.RangeID) []byte { return raftKey(raftLastCommit, r, 0) }

// RaftReplicaID is the key that stores the ID of the range's local replica.
func RaftReplicaID(r base.RangeID) []byte { return raftKey(raftReplicaID, r, 0) }

// RaftReplicaIDSpan contains the ids of all replicas of this store, ordered by range.
func RaftReplicaIDSpan() Span {
	return Span{[]byte{prefixRaft, raftReplicaID}, []byte{prefixRaft, raftReplicaID + 1}}
}

// DecodeRaftReplicaID is the inverse of RaftReplicaID.
func DecodeRaftReplicaID(k []byte) (base.RangeID, bool) {
	if len(k) != 10 || k[0] != prefixRaft || k[1] != raftReplicaID {
		return 0, false
	}
	return base.RangeID(binary.BigEndian.Uint64(k[2:])), true
}

// RaftShardCopy is the key of the range's metapb.ShardCopy.
func RaftShardCopy(r base.RangeID) []byte { return raftKey(raftShardCopy, r, 0) }

// RaftShardPart replaces RaftShardCopy in a partitioned group, whose ranges stand for one shard after another.
func RaftShardPart(r base.RangeID, shard uint32) []byte {
	return binary.BigEndian.AppendUint32(raftKey(raftShardCopy, r, 4), shard)
}

// RaftShardCopySpan contains the metapb.ShardCopy of all ranges.
func RaftShardCopySpan() Span {
	return Span{[]byte{prefixRaft, raftShardCopy}, []byte{prefixRaft, raftShardCopy + 1}}
}

// RaftTombstone is the key of the lowest id that a replica of the range may have in this store.
func RaftTombstone(r base.RangeID) []byte { return raftKey(raftTombstone, r, 0) }

// IsRaftTombstone reports whether k is a key made by RaftTombstone.
func IsRaftTombstone(k []byte) bool {
	return len(k) == 10 && k[0] == prefixRaft && k[1] == raftTombstone
}

// rangeKey returns the prefix of a range's replicated keys, with capacity for extra more bytes.
func rangeKey(r base.RangeID, extra int) []byte {
	k := make([]byte, 1, 9+extra)
	k[0] = prefixReplicated
	return binary.BigEndian.AppendUint64(k, uint64(r))
}

// RangeApplied is the key of a range's applied index and term.
func RangeApplied(r base.RangeID) []byte { return append(rangeKey(r, 1), rangeApplied) }

// RangeBulkDeletes is the key of a range's kvpb.BulkDeletes. It is absent if there are none.
func RangeBulkDeletes(r base.RangeID) []byte { return append(rangeKey(r, 1), rangeBulkDeletes) }

// RangeCounters is the key of a range's revisions (eval.Counters).
func RangeCounters(r base.RangeID) []byte { return append(rangeKey(r, 1), rangeCounters) }

// RangeDescriptor is the key of a range's descriptor.
func RangeDescriptor(r base.RangeID) []byte { return append(rangeKey(r, 1), rangeDescriptor) }

// RangeTxnIntent is the key of a range's first kvpb.TxnIntent, which contains the others. It may be absent.
func RangeTxnIntent(r base.RangeID) []byte { return append(rangeKey(r, 1), rangeTxnIntent) }

// RangeTxnRecords is the key of a range's kvpb.TxnRecords. It is absent if there are none.
func RangeTxnRecords(r base.RangeID) []byte { return append(rangeKey(r, 1), rangeTxnRecords) }

// RangeLocalSpan contains the replicated state of a range, except data.
func RangeLocalSpan(r base.RangeID) Span { return Span{rangeKey(r, 0), prefixEnd(rangeKey(r, 0))} }

// prefixEnd returns the first key after all keys with the prefix k. It overwrites k.
func prefixEnd(k []byte) []byte {
	for i := len(k) - 1; i >= 0; i-- {
		k[i]++
		if k[i] != 0 {
			return k[:i+1]
		}
	}
	panic("keys: a prefix of only 0xFF bytes has no end")
}
