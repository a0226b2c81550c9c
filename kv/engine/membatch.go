package engine

import (
	"bytes"
	"errors"

	"github.com/tidwall/btree"
)

// errBatchDone is returned by a second commit of a batch.
var errBatchDone = errors.New("batch already committed or closed")

// memBatch collects operations.
type memBatch struct {
	engine  *Mem
	indexed bool
	ops     []op
	size    int
	done    bool

	// view is the state that readers of an indexed batch see: the engine's state at viewVersion, plus ops[:applied].
	view        *btree.BTreeG[item]
	viewVersion uint64
	applied     int
}

// NewBatch implements Engine.
func (m *Mem) NewBatch() Batch { return &memBatch{engine: m} }

// NewIndexedBatch implements Engine.
func (m *Mem) NewIndexedBatch() Batch { return &memBatch{engine: m, indexed: true} }

func (b *memBatch) add(kind opKind, x, y []byte) error {
	b.ops = append(b.ops, op{kind, append([]byte{}, x...), append([]byte{}, y...)})
	b.size += len(x) + len(y) + 8
	return nil
}

func (b *memBatch) Set(key, value []byte) error { return b.add(opSet, key, value) }
func (b *memBatch) Delete(key []byte) error     { return b.add(opDelete, key, nil) }
func (b *memBatch) Len() int                    { return b.size }
func (b *memBatch) Empty() bool                 { return len(b.ops) == 0 }

func (b *memBatch) DeleteRange(start, end []byte) error {
	if bytes.Compare(start, end) >= 0 {
		return nil
	}
	return b.add(opDeleteRange, start, end)
}

// merged returns the engine's state with the batch's writes applied. It is cached until either changes.
func (b *memBatch) merged() (*btree.BTreeG[item], error) {
	if !b.indexed {
		panic("engine: read from a batch that is not indexed")
	}
	t, at, err := b.engine.writableCopy(b.view, b.viewVersion)
	if err != nil {
		return nil, err
	}
	if t != b.view {
		b.view, b.viewVersion, b.applied = t, at, 0
	}
	applyOps(b.view, b.ops[b.applied:])
	b.applied = len(b.ops)
	return b.view, nil
}

func (b *memBatch) Get(key []byte) ([]byte, error) {
	t, err := b.merged()
	if err != nil {
		return nil, err
	}
	return treeGet(t, key)
}

func (b *memBatch) NewIter(o IterOptions) (Iterator, error) {
	t, err := b.merged()
	if err != nil {
		return nil, err
	}
	return newMemIter(t.Copy(), o), nil
}

// commit passes the writes to the engine. The batch keeps no reference to them.
func (b *memBatch) commit() (number uint64, err error) {
	if b.done {
		return 0, errBatchDone
	}
	number, err = b.engine.commit(b.ops, b.size)
	if err == nil {
		b.done, b.view = true, nil
	}
	return number, err
}

func (b *memBatch) CommitNoSync() error {
	_, err := b.commit()
	return err
}

func (b *memBatch) CommitSync() (func() error, error) {
	number, err := b.commit()
	if err != nil {
		return nil, err
	}
	return func() error { b.engine.syncThrough(number); return nil }, nil
}

func (b *memBatch) Close() error {
	b.done, b.view = true, nil
	return nil
}
