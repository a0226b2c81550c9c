package eval

import (
	"bytes"
	"encoding/binary"
	"math"
	"slices"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// Bulk deletions
//
// A deletion that exceeds Env.DeleteBytes writes the first of its tombstones and a kvpb.BulkDelete for the rest (RFC
// 8). The whole deletion has taken effect then: every read of the range's data goes through a versionIterator, which
// adds the missing tombstones. Later log entries write them, a bounded number each (Applier.ContinueDelete). This
// changes nothing that a read, a hash or a watch can observe.
//
// All tombstones of one deletion have the same Record.Sub, so that a synthesized tombstone equals the written one.

// BulkDeletes are the unfinished bulk deletions of a range, ordered by revision. They are immutable; nil has none.
type BulkDeletes struct {
	list []bulkDelete
}

type bulkDelete struct {
	*kvpb.BulkDelete
	span      engine.Span // of data
	tombstone []byte      // stored value
}

// NewBulkDeletes returns nil if list is empty. It keeps the messages, which must not be changed any more.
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

// All returns the messages. They must not be changed.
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

// Below reports whether a deletion at or below a revision is unfinished: a compaction at that revision has to wait
// before it removes versions.
func (b *BulkDeletes) Below(rev base.Revision) bool {
	return b != nil && base.Revision(b.list[0].Revision) <= rev
}

// OfLease reports whether keys of a lease that was revoked are still being deleted.
func (b *BulkDeletes) OfLease(id int64) bool {
	return b != nil && slices.ContainsFunc(b.list, func(d bulkDelete) bool { return d.Lease == id })
}

// newIter returns an iterator over versions of keys that includes the missing tombstones.
func (b *BulkDeletes) newIter(r engine.Reader, o engine.IterOptions) (VersionIterator, error) {
	if b == nil {
		return r.NewIter(o)
	}
	// A tombstone of the latest deletion may be synthesized from a version of any age.
	if base.Revision(b.list[len(b.list)-1].Revision) >= o.MinRevision {
		o.MinRevision = 0
	}
	it, err := r.NewIter(o)
	if err != nil {
		return nil, err
	}
	return &versionIterator{it: it, bulk: b}, nil
}

// VersionIterator is the part of engine.Iterator that reads of versions need.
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

// Versions returns an iterator over the versions of a range's keys. The reader and bulk must show the range at one
// instant, or the reader a later one.
func Versions(r engine.Reader, bulk *BulkDeletes, span engine.Span) (VersionIterator, error) {
	return bulk.newIter(r, engine.IterOptions{Lower: span.Start, Upper: span.End})
}

// versionIterator adds the missing tombstones to the versions of an engine.Iterator. A deletion at revision R deletes a
// key if the key's newest version below R is a value. The tombstone comes right before that version, unless the
// iterator is already past R.
type versionIterator struct {
	it        engine.Iterator
	bulk      *BulkDeletes
	synthetic *bulkDelete // the deletion whose synthesized tombstone is current; it is at the version that this deletes
	key       []byte      // of the tombstone; scratch otherwise
	err       error
}

func (v *versionIterator) First() bool { return v.synthesize(v.it.First(), math.MaxInt64) }

func (v *versionIterator) SeekGE(key []byte) bool { return v.afterSeek(v.it.SeekGE(key), key) }

func (v *versionIterator) SeekPrefixGE(key []byte) bool {
	return v.afterSeek(v.it.SeekPrefixGE(key), key)
}

// afterSeek is synthesize after a seek, which may have landed between two versions of a key.
func (v *versionIterator) afterSeek(ok bool, key []byte) bool {
	most := base.Revision(math.MaxInt64)
	if ok {
		if rev, isVersion := keys.DataRevision(key); isVersion && samePrefix(key, v.it.Key()) {
			most = rev
		}
	}
	return v.synthesize(ok, most)
}

func (v *versionIterator) Next() bool {
	if v.synthetic != nil {
		v.synthetic = nil
		return true
	}
	v.key = append(v.key[:0], v.it.Key()...)
	ok := v.it.Next()
	if ok && samePrefix(v.key, v.it.Key()) {
		rev, _ := keys.DataRevision(v.key)
		return v.synthesize(true, rev-1)
	}
	return v.synthesize(ok, math.MaxInt64)
}

func (v *versionIterator) NextPrefix() bool { return v.synthesize(v.it.NextPrefix(), math.MaxInt64) }

// synthesize moves to the missing tombstone that precedes the engine iterator's current version, if there is one with a
// revision of at most most.
func (v *versionIterator) synthesize(ok bool, most base.Revision) bool {
	v.synthetic = nil
	if !ok {
		return false
	}
	k := v.it.Key()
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
		if base.Revision(d.Revision) > most {
			return true
		}
		value, err := v.it.Value()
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

func (v *versionIterator) Valid() bool { return v.err == nil && v.it.Valid() }

func (v *versionIterator) Key() []byte {
	if v.synthetic != nil {
		return v.key
	}
	return v.it.Key()
}

func (v *versionIterator) Value() ([]byte, error) {
	if v.synthetic != nil {
		return v.synthetic.tombstone, nil
	}
	return v.it.Value()
}

func (v *versionIterator) Error() error {
	if v.err != nil {
		return v.err
	}
	return v.it.Error()
}

func (v *versionIterator) Close() error { return v.it.Close() }

// samePrefix reports whether two keys are versions of one key. a is a version.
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

// deleteCost is what the deletion of one version counts against Env.DeleteBytes.
func deleteCost(key, value []byte) int { return len(key) + len(value) + pairOverhead }

// deferRest turns the rest of a deletion, from the key start on, into a bulk deletion.
func (w *write) deferRest(start, end []byte, lease, deleted int64) {
	d := &kvpb.BulkDelete{
		Revision: int64(w.next),
		Sub:      w.subs,
		Start:    bytes.Clone(start),
		End:      bytes.Clone(end),
		Lease:    lease,
		Deleted:  deleted,
	}
	w.env.Bulk = NewBulkDeletes(w.ks, append(w.env.Bulk.All(), d))
	w.env.EventsOmitted = true
	if !w.respondNow {
		w.env.Deferred = d
	}
	w.current = w.next
	w.p.heads.forgetKeys()
	w.find.setBulk(w.env.Bulk)
}

// ContinueDelete writes the next missing tombstones of the oldest bulk deletion, as many as Env.DeleteBytes allows. It
// updates Env.Bulk, and returns the deletion as it is now: Env.Bulk no longer has it if it is finished.
func (p *Applier) ContinueDelete(env *Env) (*kvpb.BulkDelete, error) {
	old := env.Bulk.list[0]
	d := &kvpb.BulkDelete{
		Revision: old.Revision, Sub: old.Sub, End: old.End, Lease: old.Lease, Deleted: old.Deleted,
		ProposalNode: old.ProposalNode, ProposalSeq: old.ProposalSeq,
	}
	c := continuation{p: p, env: env, d: d, tombstone: old.tombstone}
	var err error
	if d.Lease != 0 {
		err = c.leased(old.Start)
	} else {
		err = c.span(old.span)
	}
	if err != nil {
		return nil, err
	}
	rest := env.Bulk.All()[1:]
	if d.Start != nil {
		rest = append([]*kvpb.BulkDelete{d}, rest...)
	}
	env.Bulk = NewBulkDeletes(env.Keyspace, rest)
	// The iterator does not see the new tombstones, whichever range it was opened for.
	p.find.bulk, p.find.stale = env.Bulk, true
	return d, nil
}

// continuation writes tombstones of a bulk deletion. It reads what is stored: older deletions are finished, and later
// ones do not matter.
type continuation struct {
	p         *Applier
	env       *Env
	d         *kvpb.BulkDelete // Start is set when the budget is spent
	tombstone []byte
	spent     int
	key       []byte // scratch
}

func (c *continuation) full() bool { return c.env.DeleteBytes > 0 && c.spent >= c.env.DeleteBytes }

func (c *continuation) write(prefix, key, value []byte) error {
	c.spent += deleteCost(key, value)
	c.d.Deleted++
	c.key = binary.BigEndian.AppendUint64(append(c.key[:0], prefix...), ^uint64(c.d.Revision))
	return c.p.b.Set(c.key, c.tombstone)
}

// span continues a deletion of all keys of a span.
func (c *continuation) span(s engine.Span) (err error) {
	it, err := c.p.b.NewIter(engine.IterOptions{Lower: s.Start, Upper: s.End})
	if err != nil {
		return err
	}
	for ok := it.First(); ok && err == nil && c.d.Start == nil; {
		ok, err = c.spanKey(it)
	}
	if err == nil {
		err = it.Error()
	}
	if cerr := it.Close(); err == nil {
		err = cerr
	}
	return err
}

// spanKey deletes the iterator's current key, at its latest version, and moves to the next key.
func (c *continuation) spanKey(it engine.Iterator) (more bool, err error) {
	at := base.Revision(c.d.Revision)
	prefix, mod, err := splitVersion(it.Key())
	if err != nil {
		return false, err
	}
	value, err := it.Value()
	if err != nil {
		return false, err
	}
	holder := leaseOf(mod, value) // of the newest version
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
		holder = 0
	}
	if mod == at || isTombstone(value) {
		return it.NextPrefix(), nil
	}
	_, key, _, ok := keys.DecodeData(nil, it.Key())
	if !ok {
		return false, corruptRecord(it.Key(), errNotData)
	}
	if c.full() {
		c.d.Start = key
		return false, nil
	}
	// The lease index still lists the key for this version, unless the latest version has the same lease.
	if lease := leaseOf(mod, value); lease != 0 && lease != holder {
		if err := c.p.b.Delete(keys.RangeLeaseKey(c.env.Range, lease, key)); err != nil {
			return false, err
		}
	}
	if err := c.write(prefix, key, value); err != nil {
		return false, err
	}
	return it.NextPrefix(), nil
}

// leased continues a deletion of the keys of a lease, from a key on.
func (c *continuation) leased(start []byte) error {
	f := finder{r: c.p.b} // it does not see writes made meanwhile, which are of other keys
	span := keys.RangeLeaseKeySpan(c.env.Range, c.d.Lease, start)
	err := walk(c.p.b, span, func(it engine.Iterator) (more bool, err error) {
		_, key, _ := keys.LeaseOf(it.Key())
		if len(c.d.End) > 0 && bytes.Compare(key, c.d.End) >= 0 {
			return false, nil // keys from a later merge
		}
		if c.full() {
			c.d.Start = bytes.Clone(key)
			return false, nil
		}
		rec, ok, err := f.findLive(c.env.Keyspace, key, newest)
		if err != nil {
			return false, err
		}
		held := false // by a lease of the same id that was granted since
		if at := base.Revision(c.d.Revision); rec.Mod > at {
			held = ok && rec.Lease == c.d.Lease
			if rec, ok, err = f.findLive(c.env.Keyspace, key, at); err != nil {
				return false, err
			}
		}
		if ok && rec.Lease == c.d.Lease {
			if err := c.write(f.key[:len(f.key)-keys.RevisionLen], key, rec.Value); err != nil {
				return false, err
			}
		}
		if held {
			return true, nil
		}
		return true, c.p.b.Delete(it.Key())
	})
	if cerr := f.close(); err == nil {
		err = cerr
	}
	return err
}
