package keys

import (
	"encoding/binary"

	"github.com/cairndb/cairn/internal/base"
)

// Client leases (docs/design/client-leases.md) are replicated state of a range. Their ids are ordered as unsigned
// numbers, so negative ones come last.

func leaseKey(r base.RangeID, sub byte, lease int64, extra int) []byte {
	return binary.BigEndian.AppendUint64(append(rangeKey(r, 9+extra), sub), uint64(lease))
}

// leaseKeyLen is the length of a lease's key, and of the part before the user key in RangeLeaseKey.
const leaseKeyLen = 1 + 8 + 1 + 8

func subSpan(r base.RangeID, sub byte) Span {
	return Span{append(rangeKey(r, 1), sub), append(rangeKey(r, 1), sub+1)}
}

// RangeLease is the key of the kvpb.LeaseRecord of a lease that is anchored in the range.
func RangeLease(r base.RangeID, lease int64) []byte { return leaseKey(r, rangeLease, lease, 0) }

// RangeLeaseSpan contains the leases that are anchored in a range, starting at the id from.
func RangeLeaseSpan(r base.RangeID, from int64) Span {
	return Span{RangeLease(r, from), subSpan(r, rangeLease).End}
}

// RangeLeaseAttachment is the key of the kvpb.LeaseAttachment of a lease that is anchored in another range and may have
// keys in this one.
func RangeLeaseAttachment(r base.RangeID, lease int64) []byte {
	return leaseKey(r, rangeLeaseAttachment, lease, 0)
}

// RangeLeaseAttachmentSpan contains all attachments of other ranges' leases.
func RangeLeaseAttachmentSpan(r base.RangeID) Span { return subSpan(r, rangeLeaseAttachment) }

// RangeLeaseKey exists, with an empty value, while the latest version of a user key is attached to the lease.
func RangeLeaseKey(r base.RangeID, lease int64, key []byte) []byte {
	return append(leaseKey(r, rangeLeaseKey, lease, len(key)), key...)
}

// RangeLeaseKeySpan contains the index entries of a lease, starting at the user key from.
func RangeLeaseKeySpan(r base.RangeID, lease int64, from []byte) Span {
	return Span{RangeLeaseKey(r, lease, from), prefixEnd(leaseKey(r, rangeLeaseKey, lease, 0))}
}

// RangeLeaseKeysSpan contains the index entries of all leases.
func RangeLeaseKeysSpan(r base.RangeID) Span { return subSpan(r, rangeLeaseKey) }

// LeaseOf decodes a key of RangeLease, RangeLeaseAttachment or RangeLeaseKey. For a RangeLeaseKey, key is the user key,
// which aliases k.
func LeaseOf(k []byte) (lease int64, key []byte, ok bool) {
	if len(k) < leaseKeyLen || k[0] != prefixReplicated {
		return 0, nil, false
	}
	switch k[9] {
	case rangeLeaseKey:
	case rangeLease, rangeLeaseAttachment:
		if len(k) > leaseKeyLen {
			return 0, nil, false
		}
	default:
		return 0, nil, false
	}
	return int64(binary.BigEndian.Uint64(k[10:])), k[leaseKeyLen:], true
}

// RangeLeaseDetached is the key that stores the revision at which the range last detached a lease. There is one key per
// group of lease IDs (leaseGroup in meta/apply), so that this state has a bounded size.
func RangeLeaseDetached(r base.RangeID, group byte) []byte {
	return append(rangeKey(r, 2), rangeLeaseDetached, group)
}

// RangeLeaseDetachedSpan contains the RangeLeaseDetached keys of all groups.
func RangeLeaseDetachedSpan(r base.RangeID) Span { return subSpan(r, rangeLeaseDetached) }

// RangeLeaseGrants is the key that stores the sequence number of the range's last lease grant.
func RangeLeaseGrants(r base.RangeID) []byte { return append(rangeKey(r, 1), rangeLeaseGrants) }

// RangeLeaseClock is the key of the range's kvpb.LeaseClock. It is absent before the first checkpoint.
func RangeLeaseClock(r base.RangeID) []byte { return append(rangeKey(r, 1), rangeLeaseClock) }
