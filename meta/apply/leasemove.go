package apply

import (
	"bytes"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
)

// Splits and merges rewrite the state of client leases, because unlike data it is stored under the range's id. This
// takes about a hundred bytes for each lease and each attached key, all in the batch of the split or merge. 100,000
// keys take about a tenth of a second of the range's applier.
//
// A lease's record goes to the range that contains its anchor key. The spans of its attachments, and its entries in the
// index of leased keys, go to the range that contains their keys. If a lease has keys in the part that is no longer its
// anchor range, it is attached to that part, and its record lists the span.

// splitLeases divides the lease state of a range between left, which keeps the range's id, and right. Only iterators
// opened later see its writes.
func (p *pass) splitLeases(left, right *metapb.RangeDescriptor) error {
	from, to := p.id, base.RangeID(right.RangeId)
	if err := p.splitLeaseClock(to); err != nil {
		return err
	}
	if err := p.splitLeaseIndex(left, right); err != nil {
		return err
	}
	err := scan(p.batch, keys.RangeLeaseSpan(from, 0 /* from the first lease */), func(k, v []byte) error {
		id, _, _ := keys.LeaseOf(k)
		if bytes.Compare(eval.LeaseAnchor(id), right.Start) < 0 {
			return nil
		}
		return p.move(k, keys.RangeLease(to, id), v)
	})
	if err != nil {
		return err
	}
	err = scan(p.batch, keys.RangeLeaseAttachmentSpan(from), func(k, v []byte) error {
		id, _, _ := keys.LeaseOf(k)
		attachment := &kvpb.LeaseAttachment{}
		if err := proto.Unmarshal(v, attachment); err != nil {
			return corruptState(k, err)
		}
		l, r := clipSpans(attachment.Spans, left.Start, left.End), clipSpans(attachment.Spans, right.Start, right.End)
		if err := p.clipAttachment(from, id, attachment, l); err != nil {
			return err
		}
		if r == nil {
			return nil
		}
		return p.clipAttachment(to, id, attachment, r)
	})
	if err != nil {
		return err
	}
	return scan(p.batch, keys.RangeLeaseDetachedSpan(from), func(k, v []byte) error {
		return p.batch.Set(keys.RangeLeaseDetached(to, k[len(k)-1]), v)
	})
}

// clipAttachment replaces the spans of an attachment, or deletes it if spans is nil.
func (p *pass) clipAttachment(
	r base.RangeID, id int64, attachment *kvpb.LeaseAttachment, spans []*kvpb.LeaseSpan,
) error {
	if spans == nil {
		return p.batch.Delete(keys.RangeLeaseAttachment(r, id))
	}
	return p.setAttachment(r, id, &kvpb.LeaseAttachment{GrantedRevision: attachment.GrantedRevision, Spans: spans})
}

// splitLeaseIndex divides the index of attached keys, and attaches leases to the part that is not their anchor range if
// they have keys there.
func (p *pass) splitLeaseIndex(left, right *metapb.RangeDescriptor) error {
	var id int64
	var hasKeys [2]bool // whether the lease has keys in the left part, and in the right part
	err := scan(p.batch, keys.RangeLeaseKeysSpan(p.id), func(k, v []byte) error {
		lease, key, _ := keys.LeaseOf(k)
		if lease != id {
			if err := p.splitAnchored(id, hasKeys, left, right); err != nil {
				return err
			}
			id, hasKeys = lease, [2]bool{}
		}
		if bytes.Compare(key, right.Start) < 0 {
			hasKeys[0] = true
			return nil
		}
		hasKeys[1] = true
		return p.move(k, keys.RangeLeaseKey(base.RangeID(right.RangeId), lease, key), v)
	})
	if err != nil {
		return err
	}
	return p.splitAnchored(id, hasKeys, left, right)
}

// splitAnchored attaches a lease anchored in the range to the part that loses the anchor, if it has keys there. The
// lease is still stored under the id of the left part. An ending lease is not attached, because it accepts no more keys
// and parts of the span may have detached it.
func (p *pass) splitAnchored(id int64, hasKeys [2]bool, left, right *metapb.RangeDescriptor) error {
	nonAnchor := right
	if bytes.Compare(eval.LeaseAnchor(id), right.Start) >= 0 {
		nonAnchor, hasKeys[1] = left, hasKeys[0]
	}
	if !hasKeys[1] {
		return nil
	}
	rec, err := eval.ReadLease(p.batch, p.id, id)
	if rec == nil || err != nil {
		return err // anchored in another range, so it is attached already
	}
	span := &kvpb.LeaseSpan{Start: nonAnchor.Start, End: nonAnchor.End}
	rec.Spans = addSpan(rec.Spans, span, maxLeaseSpans)
	advanceScope(rec)
	if err := writeLease(p.batch, p.id, rec); err != nil || rec.Ending {
		return err
	}
	attachment := &kvpb.LeaseAttachment{GrantedRevision: rec.GrantedRevision, Spans: []*kvpb.LeaseSpan{span}}
	return p.setAttachment(base.RangeID(nonAnchor.RangeId), id, attachment)
}

// mergeLeases takes over the lease state of a frozen range, which is the same on every replica.
func (p *pass) mergeLeases(right base.RangeID) error {
	clock, err := eval.ReadLeaseClock(p.batch, right)
	if err != nil {
		return err
	}
	err = scan(p.batch, keys.RangeLeaseSpan(right, 0 /* from the first lease */), func(k, v []byte) error {
		id, _, _ := keys.LeaseOf(k)
		if err := p.batch.Delete(keys.RangeLeaseAttachment(p.id, id)); err != nil {
			return err
		}
		return p.mergeLeaseRecord(k, v, clock)
	})
	if err != nil {
		return err
	}
	err = scan(p.batch, keys.RangeLeaseAttachmentSpan(right), func(k, v []byte) error {
		return p.mergeAttachment(k, v)
	})
	if err != nil {
		return err
	}
	err = scan(p.batch, keys.RangeLeaseKeysSpan(right), func(k, v []byte) error {
		id, key, _ := keys.LeaseOf(k)
		return p.batch.Set(keys.RangeLeaseKey(p.id, id, key), v)
	})
	if err != nil {
		return err
	}
	err = scan(p.batch, keys.RangeLeaseDetachedSpan(right), func(k, _ []byte) error {
		theirs, err := readNumber(p.batch, k)
		if err != nil {
			return err
		}
		group := k[len(k)-1]
		mine, err := p.lastDetach(group)
		if err != nil || uint64(mine) >= theirs {
			return err
		}
		return p.batch.Set(keys.RangeLeaseDetached(p.id, group), numberBytes(theirs))
	})
	if err != nil {
		return err
	}
	grants, err := readNumber(p.batch, keys.RangeLeaseGrants(right))
	p.lastGrant = max(p.lastGrant, int64(grants))
	return err
}

// mergeAttachment merges an attachment of the right range into this one, which may be the anchor range or have an
// attachment of its own.
func (p *pass) mergeAttachment(k, v []byte) error {
	id, _, _ := keys.LeaseOf(k)
	theirs := &kvpb.LeaseAttachment{}
	if err := proto.Unmarshal(v, theirs); err != nil {
		return corruptState(k, err)
	}
	rec, err := eval.ReadLease(p.batch, p.id, id)
	if rec != nil || err != nil {
		return err
	}
	mine, err := eval.ReadLeaseAttachment(p.batch, p.id, id)
	if err != nil {
		return err
	}
	for _, s := range mine.GetSpans() {
		theirs.Spans = addSpan(theirs.Spans, s, noSpanLimit)
	}
	return p.setAttachment(p.id, id, theirs)
}

// move moves a value to another key.
func (p *pass) move(from, to, value []byte) error {
	if err := p.batch.Delete(from); err != nil {
		return err
	}
	return p.batch.Set(to, value)
}

// scan calls visit for each pair of a span. It does not see writes made meanwhile.
func scan(r engine.Reader, span engine.Span, visit func(k, v []byte) error) error {
	it, err := r.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return err
	}
	for ok := it.First(); ok && err == nil; ok = it.Next() {
		var v []byte
		if v, err = it.Value(); err == nil {
			err = visit(it.Key(), v)
		}
	}
	if err == nil {
		err = it.Error()
	}
	if cerr := it.Close(); err == nil {
		err = cerr
	}
	return err
}
