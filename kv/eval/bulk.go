package eval

import (
	"bytes"
	"encoding/binary"
	"math"
	"slices"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// Bulk deletions
//
// A deletion that exceeds Env.DeleteBytes writes tombstones for its first keys only, and records the rest of its span
// in a kvpb.BulkDelete (docs/design/storage.md). The whole deletion still takes effect at once, because every read of
// the range's data goes through a versionIterator, which synthesizes the missing tombstones. Later log entries write
// those tombstones in bounded batches (Applier.ContinueDelete). No read, hash or watch can observe the difference.
//
// All tombstones of one deletion have the same Record.Sub, so that a synthesized tombstone equals the written one.

// BulkDeletes are the unfinished bulk deletions of a range, ordered by revision. The list is immutable. A nil
// *BulkDeletes is an empty list.
type BulkDeletes struct {
	list []bulkDelete
}

type bulkDelete struct {
	*kvpb.BulkDelete
	span      engine.Span // the engine keys that remain to be deleted
	tombstone []byte      // the encoded Record of all tombstones of this deletion
}

// NewBulkDeletes wraps a list of deletions, or returns nil if the list is empty. The caller must not modify the
// deletions afterwards.
func NewBulkDeletes(ks base.KeyspaceID, list []*kvpb.BulkDelete) *BulkDeletes {
	if len(list) == 0 {
		return nil
	}
	b := &BulkDeletes{}
	for _, d := range list {
		b.list = append(b.list, bulkDelete{
			BulkDelete: d, span: keys.DataSpan(ks, d.Start, d.End),
			tombstone: AppendRecord(nil, &Record{Mod: base.Revision(d.Revision), Sub: d.Sub, Tombstone: true}),
		})
	}
	return b
}

// Len returns the number of unfinished deletions.
func (b *BulkDeletes) Len() int {
	if b == nil {
		return 0
	}
	return len(b.list)
}

// All returns the unfinished deletions. The caller must not modify them.
func (b *BulkDeletes) All() (out []*kvpb.BulkDelete) {
	if b != nil {
		for i := range b.list {
			out = append(out, b.list[i].BulkDelete)
		}
	}
	return out
}

// Oldest returns the deletion that ContinueDelete continues, or nil.
func (b *BulkDeletes) Oldest() *kvpb.BulkDelete {
	if b == nil {
		return nil
	}
	return b.list[0].BulkDelete
}

// UnfinishedAt reports whether a deletion at or below a revision is unfinished: a compaction at that revision has to
// wait before it removes versions.
func (b *BulkDeletes) UnfinishedAt(rev base.Revision) bool {
	return b != nil && base.Revision(b.list[0].Revision) <= rev
}

// DeletingLease reports whether keys of a lease that was revoked are still being deleted.
func (b *BulkDeletes) DeletingLease(id int64) bool {
	return b != nil && slices.ContainsFunc(b.list, func(d bulkDelete) bool { return d.Lease == id })
}

// newIter returns an iterator over versions of keys that includes the missing tombstones.
func (b *BulkDeletes) newIter(r engine.Reader, o engine.IterOptions) (VersionIterator, error) {
	if b == nil {
		return r.NewIter(o)
	}
	// A missing tombstone is synthesized from the version that it deletes, which may be older than MinRevision. So turn
	// the filter off if any deletion is recent enough to pass it.
	if base.Revision(b.list[len(b.list)-1].Revision) >= o.MinRevision {
		o.MinRevision = 0
	}
	it, err := r.NewIter(o)
	if err != nil {
		return nil, err
	}
	return &versionIterator{iter: it, bulk: b}, nil
}

// VersionIterator is the part of engine.Iterator that is needed to read versions.
type VersionIterator interface {
	First() bool
	SeekGE(key []byte) bool
	SeekPrefixGE(key []byte) bool
	Next() bool
	NextPrefix() bool
	Valid() bool
	Key() []byte
	Value() ([]byte, error)
	Error() error
	Close() error
}

// Versions returns an iterator over the versions of a range's keys. The reader's state must be at least as new as bulk.
func Versions(r engine.Reader, bulk *BulkDeletes, span engine.Span) (VersionIterator, error) {
	return bulk.newIter(r, engine.IterOptions{Lower: span.Start, Upper: span.End})
}

// versionIterator adds the missing tombstones to the versions of an engine.Iterator. A deletion at revision R deletes a
// key if the key's newest version below R is a value. The tombstone comes right before that version, unless the
// iterator is already past R.
type versionIterator struct {
	iter engine.Iterator
	bulk *BulkDeletes
	// synthetic is set while the current entry is a synthesized tombstone, and is the deletion to which the tombstone
	// belongs. iter is then at the version that the tombstone deletes.
	synthetic *bulkDelete
	key       []byte // engine key of the synthesized tombstone; otherwise a scratch buffer
	err       error
}

func (v *versionIterator) First() bool { return v.synthesize(v.iter.First(), math.MaxInt64) }

func (v *versionIterator) SeekGE(key []byte) bool { return v.afterSeek(v.iter.SeekGE(key), key) }

func (v *versionIterator) SeekPrefixGE(key []byte) bool {
	return v.afterSeek(v.iter.SeekPrefixGE(key), key)
}

// afterSeek calls synthesize after a seek. A seek to a specific version must not return a newer tombstone of that key.
func (v *versionIterator) afterSeek(ok bool, key []byte) bool {
	maxRevision := base.Revision(math.MaxInt64)
	if ok {
		if rev, isVersion := keys.DataRevision(key); isVersion && samePrefix(key, v.iter.Key()) {
			maxRevision = rev
		}
	}
	return v.synthesize(ok, maxRevision)
}

func (v *versionIterator) Next() bool {
	if v.synthetic != nil {
		v.synthetic = nil
		return true
	}
	v.key = append(v.key[:0], v.iter.Key()...)
	ok := v.iter.Next()
	if ok && samePrefix(v.key, v.iter.Key()) {
		rev, _ := keys.DataRevision(v.key)
		return v.synthesize(true /* ok */, rev-1)
	}
	return v.synthesize(ok, math.MaxInt64)
}

func (v *versionIterator) NextPrefix() bool { return v.synthesize(v.iter.NextPrefix(), math.MaxInt64) }

// synthesize moves to the missing tombstone that precedes the engine iterator's current version, if there is such a
// tombstone at or below maxRevision. ok is the result of the engine iterator's last move.
func (v *versionIterator) synthesize(ok bool, maxRevision base.Revision) bool {
	v.synthetic = nil
	if !ok {
		return false
	}
	k := v.iter.Key()
	for i := range v.bulk.list {
		d := &v.bulk.list[i]
		if bytes.Compare(k, d.span.Start) < 0 || bytes.Compare(k, d.span.End) >= 0 {
			continue
		}
		prefix, mod, err := splitVersion(k)
		if err != nil {
			v.err = err
			return false
		}
		if base.Revision(d.Revision) <= mod {
			continue
		}
		if base.Revision(d.Revision) > maxRevision {
			return true
		}
		value, err := v.iter.Value()
		if err != nil {
			v.err = err
			return false
		}
		if isTombstone(value) {
			return true
		}
		if d.Lease != 0 && leaseOf(mod, value) != d.Lease {
			continue
		}
		v.key = binary.BigEndian.AppendUint64(append(v.key[:0], prefix...), ^uint64(d.Revision))
		v.synthetic = d
		return true
	}
	return true
}

func (v *versionIterator) Valid() bool { return v.err == nil && v.iter.Valid() }

func (v *versionIterator) Key() []byte {
	if v.synthetic != nil {
		return v.key
	}
	return v.iter.Key()
}

func (v *versionIterator) Value() ([]byte, error) {
	if v.synthetic != nil {
		return v.synthetic.tombstone, nil
	}
	return v.iter.Value()
}

func (v *versionIterator) Error() error {
	if v.err != nil {
		return v.err
	}
	return v.iter.Error()
}

func (v *versionIterator) Close() error { return v.iter.Close() }

// samePrefix reports whether two engine keys are versions of the same user key. a must be the key of a version.
func samePrefix(a, b []byte) bool {
	n := len(a) - keys.RevisionLen
	return len(a) == len(b) && bytes.Equal(a[:n], b[:n])
}

// leaseOf returns the lease of a stored value, 0 if it has none or cannot be decoded.
func leaseOf(mod base.Revision, value []byte) int64 {
	if !hasLease(value) {
		return 0
	}
	rec, err := DecodeRecord(mod, value)
	if err != nil {
		return 0
	}
	return rec.Lease
}

// deleteCost returns how many bytes of the budget Env.DeleteBytes it takes to delete one version.
func deleteCost(key, value []byte) int { return len(key) + len(value) + pairOverhead }

// deferRest turns the rest of a deletion, from the key start on, into a bulk deletion.
func (w *write) deferRest(start, end []byte, lease, deleted int64) {
	d := &kvpb.BulkDelete{
		Revision: int64(w.revision),
		Sub:      w.nextSub,
		Start:    bytes.Clone(start),
		End:      bytes.Clone(end),
		Lease:    lease,
		Deleted:  deleted,
	}
	w.env.Bulk = NewBulkDeletes(w.keyspace, append(w.env.Bulk.All(), d))
	w.env.EventsOmitted = true
	if !w.respondNow {
		w.env.Deferred = d
	}
	w.current = w.revision
	w.applier.latest.forgetKeys()
	w.finder.setBulk(w.env.Bulk)
}

// ContinueDelete writes the next missing tombstones of the oldest bulk deletion, as many as Env.DeleteBytes allows. It
// returns the updated deletion. It also updates Env.Bulk, from which a finished deletion is removed.
func (p *Applier) ContinueDelete(env *Env) (*kvpb.BulkDelete, error) {
	old := env.Bulk.list[0]
	d := &kvpb.BulkDelete{
		Revision: old.Revision, Sub: old.Sub, End: old.End, Lease: old.Lease, Deleted: old.Deleted,
		ProposalNode: old.ProposalNode, ProposalSeq: old.ProposalSeq,
	}
	c := continuation{applier: p, env: env, deletion: d, tombstone: old.tombstone}
	var err error
	if d.Lease != 0 {
		err = c.deleteLeasedKeys(old.Start)
	} else {
		err = c.deleteSpan(old.span)
	}
	if err != nil {
		return nil, err
	}
	rest := env.Bulk.All()[1:]
	if d.Start != nil {
		rest = append([]*kvpb.BulkDelete{d}, rest...)
	}
	env.Bulk = NewBulkDeletes(env.Keyspace, rest)
	// The finder's open iterator does not see the new tombstones, so make the finder reopen it.
	p.finder.bulk, p.finder.stale = env.Bulk, true
	return d, nil
}

// continuation writes the next tombstones of a bulk deletion. It reads the stored versions without a versionIterator,
// because older deletions are finished, and later deletions do not affect this one.
type continuation struct {
	applier   *Applier
	env       *Env
	deletion  *kvpb.BulkDelete // Start is set when the budget is spent
	tombstone []byte
	spent     int
	key       []byte // scratch
}

func (c *continuation) budgetSpent() bool {
	return c.env.DeleteBytes > 0 && c.spent >= c.env.DeleteBytes
}

func (c *continuation) writeTombstone(prefix, key, value []byte) error {
	c.spent += deleteCost(key, value)
	c.deletion.Deleted++
	c.key = binary.BigEndian.AppendUint64(append(c.key[:0], prefix...), ^uint64(c.deletion.Revision))
	return c.applier.batch.Set(c.key, c.tombstone)
}

// deleteSpan continues a deletion of all keys of a span.
func (c *continuation) deleteSpan(s engine.Span) (err error) {
	it, err := c.applier.batch.NewIter(engine.IterOptions{Lower: s.Start, Upper: s.End})
	if err != nil {
		return err
	}
	for ok := it.First(); ok && err == nil && c.deletion.Start == nil; {
		ok, err = c.deleteCurrentKey(it)
	}
	if err == nil {
		err = it.Error()
	}
	if cerr := it.Close(); err == nil {
		err = cerr
	}
	return err
}

// deleteCurrentKey writes the tombstone of the iterator's current key, if the key existed just before the deletion, and
// moves to the next key. The iterator must be at the key's latest version.
func (c *continuation) deleteCurrentKey(it engine.Iterator) (more bool, err error) {
	at := base.Revision(c.deletion.Revision)
	prefix, mod, err := splitVersion(it.Key())
	if err != nil {
		return false, err
	}
	value, err := it.Value()
	if err != nil {
		return false, err
	}
	latestLease := leaseOf(mod, value)
	if mod > at {
		c.key = binary.BigEndian.AppendUint64(append(c.key[:0], prefix...), ^uint64(at))
		if !it.SeekGE(c.key) {
			return false, it.Error()
		}
		if !samePrefix(c.key, it.Key()) {
			return true, nil
		}
		if prefix, mod, err = splitVersion(it.Key()); err != nil {
			return false, err
		}
		if value, err = it.Value(); err != nil {
			return false, err
		}
	} else {
		latestLease = 0
	}
	if mod == at || isTombstone(value) {
		return it.NextPrefix(), nil
	}
	_, key, _, ok := keys.DecodeData(nil, it.Key())
	if !ok {
		return false, corruptRecord(it.Key(), errNotData)
	}
	if c.budgetSpent() {
		c.deletion.Start = key
		return false, nil
	}
	// Remove the deleted version from the lease index, unless a newer version has the same lease and needs the entry.
	if lease := leaseOf(mod, value); lease != 0 && lease != latestLease {
		if err := c.applier.batch.Delete(keys.RangeLeaseKey(c.env.Range, lease, key)); err != nil {
			return false, err
		}
	}
	if err := c.writeTombstone(prefix, key, value); err != nil {
		return false, err
	}
	return it.NextPrefix(), nil
}

// deleteLeasedKeys continues the deletion of a lease's keys, beginning at start.
func (c *continuation) deleteLeasedKeys(start []byte) error {
	f := finder{reader: c.applier.batch} // need not see the tombstones written below, because each key is visited once
	span := keys.RangeLeaseKeySpan(c.env.Range, c.deletion.Lease, start)
	err := walk(c.applier.batch, span, func(it engine.Iterator) (more bool, err error) {
		_, key, _ := keys.LeaseOf(it.Key())
		if len(c.deletion.End) > 0 && bytes.Compare(key, c.deletion.End) >= 0 {
			return false, nil // these keys joined the range in a merge after the deletion
		}
		if c.budgetSpent() {
			c.deletion.Start = bytes.Clone(key)
			return false, nil
		}
		rec, ok, err := f.findLive(c.env.Keyspace, key, newest)
		if err != nil {
			return false, err
		}
		reattached := false // the key now belongs to a new lease with the same ID
		if at := base.Revision(c.deletion.Revision); rec.Mod > at {
			reattached = ok && rec.Lease == c.deletion.Lease
			if rec, ok, err = f.findLive(c.env.Keyspace, key, at); err != nil {
				return false, err
			}
		}
		if ok && rec.Lease == c.deletion.Lease {
			if err := c.writeTombstone(f.key[:len(f.key)-keys.RevisionLen], key, rec.Value); err != nil {
				return false, err
			}
		}
		if reattached {
			return true, nil
		}
		return true, c.applier.batch.Delete(it.Key())
	})
	if cerr := f.close(); err == nil {
		err = cerr
	}
	return err
}
