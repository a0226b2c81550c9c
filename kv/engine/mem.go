package engine

import (
	"bytes"
	"context"
	"slices"
	"sync"

	"github.com/tidwall/btree"
)

// Mem is the in-memory counterpart of Pebble. It is deterministic and has an explicit journal of unsynced batches: a
// crash keeps all synced data and any prefix of the journal. Its methods are safe for concurrent use. It starts no
// goroutine.
type Mem struct {
	mu       sync.Mutex
	visible  *btree.BTreeG[item] // state that readers see
	durable  *btree.BTreeG[item] // synced state
	version  uint64              // incremented whenever the visible tree changes
	journal  [][]op              // committed but unsynced batches, in order
	first    uint64              // sequence number of journal[0]
	files    map[string]*memFile
	segments map[uint64]*memSegment
	syncs    uint64
	bytes    uint64
	closed   bool

	shared *btree.BTreeG[item] // immutable copy of visible for iterators and snapshots; nil if outdated
}

var _ Engine = (*Mem)(nil)

type item struct{ key, value []byte }

type opKind uint8

const (
	opSet opKind = iota + 1
	opDelete
	opDeleteRange
)

// op is a write. For opDeleteRange, key and value are the start and the end of the span.
type op struct {
	kind       opKind
	key, value []byte
}

func newTree() *btree.BTreeG[item] {
	return btree.NewBTreeGOptions(func(a, b item) bool { return bytes.Compare(a.key, b.key) < 0 },
		btree.Options{NoLocks: true})
}

// NewMem returns an empty engine.
func NewMem() *Mem {
	return &Mem{
		visible:  newTree(),
		durable:  newTree(),
		files:    make(map[string]*memFile),
		segments: make(map[uint64]*memSegment),
	}
}

// Crash returns a new engine with the state after a crash. keep is the number of unsynced batches that survive. The
// lowest two bits of keep also select which parts of unsynced writes to log segments survive (see memSegment.crash). m
// is unchanged.
func (m *Mem) Crash(keep int) *Mem {
	m.mu.Lock()
	defer m.mu.Unlock()
	n := NewMem()
	n.durable = m.durable.Copy()
	for _, ops := range m.journal[:min(keep, len(m.journal))] {
		applyOps(n.durable, ops)
	}
	n.visible = n.durable.Copy()
	for number, f := range m.segments {
		n.segments[number] = f.crash(n, keep)
	}
	return n
}

// Unsynced returns the number of committed batches that a crash may lose.
func (m *Mem) Unsynced() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.journal)
}

// GetSynced returns a copy of the synced value of a key, or ErrNotFound.
func (m *Mem) GetSynced(key []byte) ([]byte, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return treeGet(m.durable, key)
}

// SyncTo makes the first n unsynced batches durable, like a disk that writes back early.
func (m *Mem) SyncTo(n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.sync(min(n, len(m.journal)))
}

func applyOps(t *btree.BTreeG[item], ops []op) {
	for _, o := range ops {
		switch o.kind {
		case opSet:
			t.Set(item{o.key, o.value})
		case opDelete:
			t.Delete(item{key: o.key})
		case opDeleteRange:
			var gone []item
			t.Ascend(item{key: o.key}, func(i item) bool {
				if bytes.Compare(i.key, o.value) >= 0 {
					return false
				}
				gone = append(gone, i)
				return true
			})
			for _, i := range gone {
				t.Delete(i)
			}
		}
	}
}

// applyVisible applies ops to the visible state.
func (m *Mem) applyVisible(ops []op) {
	applyOps(m.visible, ops)
	m.version++
	m.shared = nil
}

// commit makes ops visible and returns their sequence number.
func (m *Mem) commit(ops []op, size int) (uint64, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return 0, ErrClosed
	}
	m.applyVisible(ops)
	m.journal = append(m.journal, ops)
	m.bytes += uint64(size)
	return m.first + uint64(len(m.journal)) - 1, nil
}

// syncThrough makes all batches up to and including number durable.
func (m *Mem) syncThrough(number uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if number >= m.first {
		m.sync(int(number - m.first + 1))
	}
}

// sync makes the first n batches of the journal durable.
func (m *Mem) sync(n int) {
	for _, ops := range m.journal[:n] {
		applyOps(m.durable, ops)
	}
	m.journal = slices.Delete(m.journal, 0, n)
	m.first += uint64(n)
	m.syncs++
}

// view returns an immutable copy of the visible state.
func (m *Mem) view() (*btree.BTreeG[item], error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return nil, ErrClosed
	}
	if m.shared == nil {
		m.shared = m.visible.Copy()
	}
	return m.shared, nil
}

// writableCopy returns a copy of the visible state that the caller may modify, and the version of that state. old and
// oldVersion are the results of an earlier call, if any. If the state has not changed since, writableCopy returns old,
// including the caller's modifications.
func (m *Mem) writableCopy(old *btree.BTreeG[item], oldVersion uint64) (*btree.BTreeG[item], uint64, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.closed:
		return nil, 0, ErrClosed
	case old != nil && oldVersion == m.version:
		return old, oldVersion, nil
	}
	return m.visible.Copy(), m.version, nil
}

// Get implements Reader.
func (m *Mem) Get(key []byte) ([]byte, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return nil, ErrClosed
	}
	return treeGet(m.visible, key)
}

func treeGet(t *btree.BTreeG[item], key []byte) ([]byte, error) {
	i, ok := t.Get(item{key: key})
	if !ok {
		return nil, ErrNotFound
	}
	return append([]byte{}, i.value...), nil
}

// NewIter implements Reader.
func (m *Mem) NewIter(o IterOptions) (Iterator, error) {
	t, err := m.view()
	if err != nil {
		return nil, err
	}
	return newMemIter(t, o), nil
}

// NewSnapshot implements Engine.
func (m *Mem) NewSnapshot() Snapshot {
	t, _ := m.view() // nil if the engine is closed
	return &memSnapshot{m, t}
}

type memSnapshot struct {
	engine *Mem
	tree   *btree.BTreeG[item] // nil if the snapshot is closed, or the engine was closed when it was made
}

// isOpen reports whether neither the snapshot nor its engine is closed.
func (s *memSnapshot) isOpen() bool {
	s.engine.mu.Lock()
	defer s.engine.mu.Unlock()
	return s.tree != nil && !s.engine.closed
}

func (s *memSnapshot) Get(key []byte) ([]byte, error) {
	if !s.isOpen() {
		return nil, ErrClosed
	}
	return treeGet(s.tree, key)
}

func (s *memSnapshot) NewIter(o IterOptions) (Iterator, error) {
	if !s.isOpen() {
		return nil, ErrClosed
	}
	return newMemIter(s.tree, o), nil
}

func (s *memSnapshot) Close() error {
	s.tree = nil
	return nil
}

// Compact implements Engine. Mem keeps no overwritten data.
func (m *Mem) Compact(ctx context.Context, _ Span) error {
	if err := m.Flush(); err != nil {
		return err
	}
	return ctx.Err()
}

// Flush implements Engine. It has no effect.
func (m *Mem) Flush() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return ErrClosed
	}
	return nil
}

// Size implements Engine. It returns the size of all keys and values.
func (m *Mem) Size(s Span) (uint64, error) {
	t, err := m.view()
	if err != nil {
		return 0, err
	}
	var n uint64
	t.Ascend(item{key: s.Start}, func(i item) bool {
		if bytes.Compare(i.key, s.End) >= 0 {
			return false
		}
		n += uint64(len(i.key) + len(i.value))
		return true
	})
	return n, nil
}

// Metrics implements Engine.
func (m *Mem) Metrics() Metrics {
	m.mu.Lock()
	defer m.mu.Unlock()
	return Metrics{Syncs: m.syncs, BytesWritten: m.bytes}
}

// Close implements Engine.
func (m *Mem) Close() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.closed = true
	return nil
}
