package eval

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// Client leases and writes (docs/design/client-leases.md)
//
// Each lease has one anchor range, which stores its record (keys.RangeLease). Any other range accepts keys for the
// lease only if it has an attachment for that lease (keys.RangeLeaseAttachment). Each range also has an index of the
// keys of each lease (keys.RangeLeaseKey). Every write maintains the index, so that a key is listed under exactly the
// lease of its latest version. If neither the old nor the new version has a lease, a write touches none of this state.
//
// Records and attachments are written by the lease commands in meta/apply/lease.go.

// LeaseAnchor returns the user key that determines the anchor range of a lease, which stores its record.
func LeaseAnchor(id int64) []byte { return binary.BigEndian.AppendUint64(nil, uint64(id)) }

// LeaseSpanHas reports whether any of the spans contains key.
func LeaseSpanHas(spans []*kvpb.LeaseSpan, key []byte) bool {
	for _, s := range spans {
		if bytes.Compare(s.Start, key) <= 0 && (len(s.End) == 0 || bytes.Compare(key, s.End) < 0) {
			return true
		}
	}
	return false
}

// leaseScope is the set of a range's keys that may be attached to a lease. In the lease's anchor range, that is all
// keys.
type leaseScope struct {
	anchored bool
	spans    []*kvpb.LeaseSpan
}

func (h leaseScope) has(key []byte) bool { return h.anchored || LeaseSpanHas(h.spans, key) }

// checkLease returns ErrGRPCLeaseNotFound unless key may be attached to the lease in this range.
func (p *Applier) checkLease(env *Env, id int64, key []byte) error {
	if id == 0 {
		return nil
	}
	h, ok := p.latest.lease(id)
	if !ok {
		var err error
		if h, err = p.readLeaseScope(env.Range, id); err != nil {
			return err
		}
		p.latest.putLease(id, h)
	}
	if !h.has(key) {
		return rpctypes.ErrGRPCLeaseNotFound
	}
	return nil
}

func (p *Applier) readLeaseScope(r base.RangeID, id int64) (leaseScope, error) {
	rec, err := ReadLease(p.batch, r, id)
	if err != nil || rec != nil {
		return leaseScope{anchored: rec != nil && !rec.Ending}, err
	}
	attachment, err := ReadLeaseAttachment(p.batch, r, id)
	return leaseScope{spans: attachment.GetSpans()}, err
}

// LeaseChanged invalidates the cached scope of a lease, after its record or its attachment to the range was written.
func (p *Applier) LeaseChanged(id int64) { p.latest.dropLease(id) }

// updateLeaseIndex moves a key in the index from the lease of its previous version to that of the latest.
func (w *write) updateLeaseIndex(key []byte, oldLease, newLease int64) error {
	if oldLease == newLease {
		return nil
	}
	if oldLease != 0 {
		if err := w.applier.batch.Delete(keys.RangeLeaseKey(w.env.Range, oldLease, key)); err != nil {
			return err
		}
	}
	if newLease == 0 {
		return nil
	}
	return w.applier.batch.Set(keys.RangeLeaseKey(w.env.Range, newLease, key), nil)
}

// ReadLease returns the record of a lease that is anchored in the range, or nil if it has none.
func ReadLease(r engine.Reader, id base.RangeID, lease int64) (*kvpb.LeaseRecord, error) {
	rec := &kvpb.LeaseRecord{}
	if ok, err := readState(r, keys.RangeLease(id, lease), rec); !ok || err != nil {
		return nil, err
	}
	return rec, nil
}

// ReadLeaseAttachment returns the attachment of another range's lease to this range, or nil if there is none.
func ReadLeaseAttachment(r engine.Reader, id base.RangeID, lease int64) (*kvpb.LeaseAttachment, error) {
	attachment := &kvpb.LeaseAttachment{}
	if ok, err := readState(r, keys.RangeLeaseAttachment(id, lease), attachment); !ok || err != nil {
		return nil, err
	}
	return attachment, nil
}

// ReadLeaseClock returns the lease clock of a range. It is zero before the first checkpoint.
func ReadLeaseClock(r engine.Reader, id base.RangeID) (*kvpb.LeaseClock, error) {
	clock := &kvpb.LeaseClock{}
	_, err := readState(r, keys.RangeLeaseClock(id), clock)
	return clock, err
}

func readState(r engine.Reader, key []byte, m proto.Message) (bool, error) {
	raw, err := r.Get(key)
	switch {
	case errors.Is(err, engine.ErrNotFound):
		return false, nil
	case err != nil:
		return false, err
	}
	return true, decodeState(key, raw, m)
}

func decodeState(key, raw []byte, m proto.Message) error {
	if err := proto.Unmarshal(raw, m); err != nil {
		return &base.Corruption{Where: keys.Pretty(key), Cause: err}
	}
	return nil
}

// ReadLeases returns up to limit leases that are anchored in a range, ordered by their ids as unsigned numbers,
// starting at from. next is the start of the following page, or 0 at the end. The first page starts at 0.
func ReadLeases(
	r engine.Reader, id base.RangeID, from int64, limit int,
) (leases []*kvpb.LeaseRecord, next int64, err error) {
	err = walk(r, keys.RangeLeaseSpan(id, from), func(it engine.Iterator) (more bool, err error) {
		lease, _, ok := keys.LeaseOf(it.Key())
		if !ok {
			return false, &base.Corruption{Where: keys.Pretty(it.Key()), Cause: errNoLease}
		}
		if len(leases) >= limit {
			next = lease
			return false, nil
		}
		raw, err := it.Value()
		if err != nil {
			return false, err
		}
		rec := &kvpb.LeaseRecord{}
		if err := decodeState(it.Key(), raw, rec); err != nil {
			return false, err
		}
		if rec.Id != lease {
			return false, &base.Corruption{
				Where: keys.Pretty(it.Key()),
				Cause: fmt.Errorf("the record belongs to lease %x", uint64(rec.Id)),
			}
		}
		leases = append(leases, rec)
		return true, nil
	})
	return leases, next, err
}

// ReadLeaseAttachments returns a page of a range's attachments, like ReadLeases. Each is a record without a TTL.
func ReadLeaseAttachments(
	r engine.Reader, id base.RangeID, from int64, limit int,
) (leases []*kvpb.LeaseRecord, next int64, err error) {
	span := engine.Span{Start: keys.RangeLeaseAttachment(id, from), End: keys.RangeLeaseAttachmentSpan(id).End}
	err = walk(r, span, func(it engine.Iterator) (more bool, err error) {
		lease, _, ok := keys.LeaseOf(it.Key())
		if !ok {
			return false, &base.Corruption{Where: keys.Pretty(it.Key()), Cause: errNoLease}
		}
		if len(leases) >= limit {
			next = lease
			return false, nil
		}
		raw, err := it.Value()
		if err != nil {
			return false, err
		}
		a := &kvpb.LeaseAttachment{}
		if err := decodeState(it.Key(), raw, a); err != nil {
			return false, err
		}
		leases = append(leases, &kvpb.LeaseRecord{Id: lease, GrantedRevision: a.GrantedRevision, Spans: a.Spans})
		return true, nil
	})
	return leases, next, err
}

var errNoLease = errors.New("the key does not belong to a lease")

// ReadLeaseKeys returns up to limit keys of the range that are attached to a lease, in key order, starting at from.
// next is the start of the following page, or nil at the end.
func ReadLeaseKeys(
	r engine.Reader, env *Env, lease int64, from []byte, limit int,
) (attached [][]byte, next []byte, err error) {
	f := finder{reader: r, bulk: env.Bulk}
	err = walk(r, keys.RangeLeaseKeySpan(env.Range, lease, from), func(it engine.Iterator) (more bool, err error) {
		_, key, _ := keys.LeaseOf(it.Key())
		if len(attached) >= limit {
			next = bytes.Clone(key)
			return false, nil
		}
		if env.Bulk != nil { // the index still has keys of unfinished deletions
			if rec, ok, err := f.findLive(env.Keyspace, key, newest); err != nil || !ok || rec.Lease != lease {
				return err == nil, err
			}
		}
		attached = append(attached, bytes.Clone(key))
		return true, nil
	})
	if cerr := f.close(); err == nil {
		err = cerr
	}
	return attached, next, err
}

// walk calls visit for each pair of a span in order, until visit returns false or an error.
func walk(r engine.Reader, span engine.Span, visit func(engine.Iterator) (more bool, err error)) error {
	it, err := r.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return err
	}
	for more := it.First(); more && err == nil; more = more && it.Next() {
		more, err = visit(it)
	}
	if err == nil {
		err = it.Error()
	}
	if cerr := it.Close(); err == nil {
		err = cerr
	}
	return err
}
