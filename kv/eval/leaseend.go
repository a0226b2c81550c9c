package eval

import (
	"bytes"
	"errors"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// Revoking a lease deletes all of its keys in one revision, as in etcd, because clients may rely on it. Since this is a
// single command however many keys there are, each key must be cheap. The first maxPointDeletes keys are looked up like
// those of any write. For the rest, the index and the data are iterated side by side, the index is deleted as a span,
// and no key is cached. A key then costs a step of two iterators and a tombstone.

// maxPointDeletes is the number of lease keys that are deleted one by one. With fewer keys, it does not pay to open
// another iterator and to leave a range tombstone in the engine.
const maxPointDeletes = 64

// DeleteLeased deletes all keys of the range that are attached to a lease, in key order and in one revision. Keys
// beyond the limit Env.DeleteBytes become a bulk deletion, and are not included in the returned count. Any earlier bulk
// deletion of the same lease must be finished (BulkDeletes.DeletingLease).
func (p *Applier) DeleteLeased(env *Env, id int64) (deleted int, err error) {
	w := p.begin(env)
	w.respondNow = true
	span := keys.RangeLeaseKeySpan(env.Range, id, nil)
	// The iterator does not see writes made meanwhile.
	err = walk(p.batch, span, func(it engine.Iterator) (more bool, err error) {
		if w.deleteBudgetSpent() {
			span.End = bytes.Clone(it.Key())
			_, key, _ := keys.LeaseOf(span.End)
			w.deferRest(key, env.End, id, int64(deleted))
			return false, nil
		}
		if deleted == maxPointDeletes && w.ordered == nil {
			if err := w.useOrderedFinder(); err != nil {
				return false, err
			}
		}
		existed, err := w.deleteLeasedKey(it.Key(), id)
		if existed {
			deleted++
		}
		return true, err
	})
	if w.ordered != nil {
		if cerr := w.ordered.iter.Close(); err == nil {
			err = cerr
		}
		if err == nil {
			err = p.batch.DeleteRange(span.Start, span.End)
		}
	}
	w.end()
	return deleted, err
}

// useOrderedFinder switches the rest of the command to lookups in key order.
func (w *write) useOrderedFinder() error {
	if err := w.finder.close(); err != nil { // a closed finder need not track the following writes
		return err
	}
	span := keys.DataSpan(w.keyspace, w.env.Start, w.env.End)
	it, err := w.finder.bulk.newIter(w.applier.batch, engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return err
	}
	w.ordered = &orderedFinder{iter: it}
	return nil
}

var errStaleLeaseEntry = errors.New("the lease index contains a key that is not attached to the lease")

// deleteLeasedKey deletes the key of an index entry. It returns false if a bulk deletion has deleted the key and will
// remove the entry.
func (w *write) deleteLeasedKey(entry []byte, id int64) (existed bool, err error) {
	_, key, _ := keys.LeaseOf(entry)
	prev, prefix, err := w.findLeased(key)
	switch {
	case err != nil:
		return false, err
	case prev.Lease != id && w.env.Bulk != nil:
		return false, nil
	case prev.Lease != id:
		return false, &base.Corruption{Where: keys.Pretty(entry), Cause: errStaleLeaseEntry}
	}
	w.deletedBytes += deleteCost(key, prev.Value)
	if w.wantsPrev() {
		prev.Value = bytes.Clone(prev.Value)
	}
	if w.env.Events != nil || w.ordered == nil { // otherwise nothing retains the key
		key = bytes.Clone(key)
	}
	return true, w.writeTombstone(key, prefix, &prev)
}

// findLeased returns the latest version of a key and the prefix of its engine key. The record is zero if the key has no
// version.
func (w *write) findLeased(key []byte) (rec Record, prefix []byte, err error) {
	if w.ordered != nil {
		rec, err = w.ordered.find(w.keyspace, key)
		return rec, w.ordered.prefix(), err
	}
	rec, _, err = w.finder.findLive(w.keyspace, key, newest)
	return rec, w.finder.key[:len(w.finder.key)-keys.RevisionLen], err
}

// orderedFinder finds the latest versions of keys that are looked up in ascending order. Adjacent keys cost one
// iterator step each.
type orderedFinder struct {
	iter    VersionIterator
	key     []byte // scratch: the engine key being looked up
	seeks   int    // number of lookups that will seek before stepping is tried again
	started bool
}

// seeksBeforeStep is how many lookups go straight to SeekGE after NextPrefix has landed on the wrong key. A wasted
// NextPrefix costs about as much as a seek.
const seeksBeforeStep = 16

func (a *orderedFinder) prefix() []byte { return a.key[:len(a.key)-keys.RevisionLen] }

// find returns the latest version of a key, a value or a tombstone. The record is zero if the key has no version.
// Record.Value is valid until the next call.
func (a *orderedFinder) find(ks base.KeyspaceID, key []byte) (Record, error) {
	a.key = keys.Data(a.key[:0], ks, key, newest)
	found := false
	if a.seeks > 0 {
		a.seeks--
	} else if a.started && a.iter.NextPrefix() {
		found = a.atKey()
		if !found {
			a.seeks = seeksBeforeStep
		}
	}
	a.started = true
	if !found && (!a.iter.SeekGE(a.key) || !a.atKey()) {
		return Record{}, a.iter.Error()
	}
	_, mod, err := splitVersion(a.iter.Key())
	if err != nil {
		return Record{}, err
	}
	v, err := a.iter.Value()
	if err != nil {
		return Record{}, err
	}
	rec, err := DecodeRecord(mod, v)
	if err != nil {
		return Record{}, corruptRecord(a.iter.Key(), err)
	}
	return rec, nil
}

// atKey reports whether the iterator is at a version of the key.
func (a *orderedFinder) atKey() bool {
	k := a.iter.Key()
	return len(k) == len(a.key) && bytes.Equal(k[:len(k)-keys.RevisionLen], a.prefix())
}
