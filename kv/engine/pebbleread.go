package engine

import (
	"errors"

	"github.com/cockroachdb/pebble/v2"
)

// Get implements Reader.
func (p *Pebble) Get(key []byte) ([]byte, error) { return p.get(p.db, key) }

func (p *Pebble) get(r pebble.Reader, key []byte) ([]byte, error) {
	if err := p.lifecycle.enter(); err != nil {
		return nil, err
	}
	defer p.lifecycle.leave()
	v, closer, err := r.Get(key)
	if err != nil {
		return nil, wrap("store", err)
	}
	out := append([]byte{}, v...)
	return out, wrap("store", closer.Close())
}

// NewIter implements Reader.
func (p *Pebble) NewIter(o IterOptions) (Iterator, error) { return p.newIter(p.db, o) }

func (p *Pebble) newIter(r pebble.Reader, o IterOptions) (Iterator, error) {
	if err := p.lifecycle.enter(); err != nil {
		return nil, err
	}
	defer p.lifecycle.leave()
	it := &pebbleIter{
		engine: p, opts: pebble.IterOptions{LowerBound: o.Lower, UpperBound: o.Upper, UseL6Filters: o.Prefix},
	}
	if o.MinRevision > 0 || o.BelowRevision != nil {
		it.opts.PointKeyFilters = []pebble.BlockPropertyFilter{newRevisionFilter(o.MinRevision, o.BelowRevision)}
	}
	var err error
	it.Iterator, err = r.NewIter(&it.opts)
	if err != nil {
		return nil, wrap("store", err)
	}
	p.lifecycle.views.Add(1)
	return it, nil
}

// pebbleIter holds an iterator and its options in one allocation. It is not pooled, unlike Pebble's iterator, so that a
// second Close is harmless.
type pebbleIter struct {
	*pebble.Iterator // nil once closed
	engine           *Pebble
	opts             pebble.IterOptions
}

// Value implements Iterator.
func (it *pebbleIter) Value() ([]byte, error) {
	v, err := it.ValueAndErr()
	return v, wrap("store", err)
}

// Error implements Iterator.
func (it *pebbleIter) Error() error { return wrap("store", it.Iterator.Error()) }

// Close implements Iterator.
func (it *pebbleIter) Close() error {
	if it.Iterator == nil {
		return nil
	}
	err := it.Iterator.Close()
	it.Iterator = nil
	it.engine.lifecycle.views.Add(-1)
	return wrap("store", err)
}

// NewSnapshot implements Engine. Plain Pebble snapshots lose excised keys. An EventuallyFileOnlySnapshot keeps them:
// it pins the existing tables before any excision in its key range. The key range here covers all keys.
func (p *Pebble) NewSnapshot() Snapshot {
	if p.lifecycle.enter() != nil {
		return &pebbleSnapshot{engine: p}
	}
	defer p.lifecycle.leave()
	p.excising.RLock()
	defer p.excising.RUnlock()
	p.lifecycle.views.Add(1)
	return &pebbleSnapshot{
		engine:   p,
		snapshot: p.db.NewEventuallyFileOnlySnapshot([]pebble.KeyRange{{Start: []byte{0}, End: []byte{0xFF}}}),
	}
}

type pebbleSnapshot struct {
	engine *Pebble
	// nil if the snapshot is closed, or the engine was closed when it was made
	snapshot *pebble.EventuallyFileOnlySnapshot
}

func (s *pebbleSnapshot) Get(key []byte) ([]byte, error) {
	if s.snapshot == nil {
		return nil, ErrClosed
	}
	return s.engine.get(s.snapshot, key)
}

func (s *pebbleSnapshot) NewIter(o IterOptions) (Iterator, error) {
	if s.snapshot == nil {
		return nil, ErrClosed
	}
	return s.engine.newIter(s.snapshot, o)
}

func (s *pebbleSnapshot) Close() error {
	if s.snapshot == nil {
		return nil
	}
	err := s.snapshot.Close()
	s.snapshot = nil
	s.engine.lifecycle.views.Add(-1)
	return wrap("store", err)
}

// NewBatch implements Engine.
func (p *Pebble) NewBatch() Batch { return &pebbleBatch{engine: p, batch: p.db.NewBatch()} }

// NewIndexedBatch implements Engine.
func (p *Pebble) NewIndexedBatch() Batch {
	return &pebbleBatch{engine: p, batch: p.db.NewIndexedBatch(), indexed: true}
}

type pebbleBatch struct {
	engine  *Pebble
	batch   *pebble.Batch // nil once closed, when it returns to Pebble's pool
	written writtenRows
	indexed bool
}

func (b *pebbleBatch) Get(key []byte) ([]byte, error) { return b.engine.get(b.reader(), key) }
func (b *pebbleBatch) NewIter(o IterOptions) (Iterator, error) {
	return b.engine.newIter(b.reader(), o)
}
func (b *pebbleBatch) Set(key, value []byte) error {
	b.written.addKey(key)
	return b.batch.Set(key, value, nil)
}
func (b *pebbleBatch) Delete(key []byte) error {
	b.written.addKey(key)
	return b.batch.Delete(key, nil)
}
func (b *pebbleBatch) DeleteRange(start, end []byte) error {
	b.written.addSpan(start, end)
	return b.batch.DeleteRange(start, end, nil)
}
func (b *pebbleBatch) Len() int    { return b.batch.Len() }
func (b *pebbleBatch) Empty() bool { return b.batch.Empty() }

func (b *pebbleBatch) reader() pebble.Reader {
	if !b.indexed {
		panic("engine: read from a batch that is not indexed")
	}
	return b.batch
}

// CommitNoSync implements Batch.
func (b *pebbleBatch) CommitNoSync() error {
	if err := b.engine.lifecycle.enter(); err != nil {
		return err
	}
	defer b.engine.lifecycle.leave()
	defer b.engine.stopOnWALPanic()
	defer b.engine.rowCache.invalidate(b.written)
	return wrap("store", b.batch.Commit(pebble.NoSync))
}

// CommitSync implements Batch.
func (b *pebbleBatch) CommitSync() (func() error, error) {
	if err := b.engine.lifecycle.enter(); err != nil {
		return nil, err
	}
	defer b.engine.lifecycle.leave()
	defer b.engine.stopOnWALPanic()
	defer b.engine.rowCache.invalidate(b.written)
	if b.batch.Empty() {
		// Earlier batches may not be durable yet. An empty log record is synced after them.
		if err := b.batch.LogData(nil, nil); err != nil {
			return nil, err
		}
	}
	if err := b.engine.db.ApplyNoSyncWait(b.batch, pebble.Sync); err != nil {
		return nil, wrap("store", err)
	}
	return b.wait, nil
}

// wait blocks until the batch is durable. A failed sync stops the engine, because it is unknown which part of the log
// is on disk.
func (b *pebbleBatch) wait() error {
	err := b.batch.SyncWait()
	if err != nil {
		b.engine.fail(err)
	}
	return wrap("store", errors.Join(err, b.Close()))
}

// Close implements Batch.
func (b *pebbleBatch) Close() error {
	if b.batch == nil {
		return nil
	}
	err := b.batch.Close()
	b.batch = nil
	return err
}
