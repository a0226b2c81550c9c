package engine

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/keys"
)

// NewTable implements Engine. Mem's stand-in for an SSTable is a list of operations with length-prefixed arguments.
func (m *Mem) NewTable(w io.WriteCloser, _ TableFormat) (TableWriter, error) {
	return &memSSTWriter{output: w}, nil
}

// TableFormat implements Engine. Mem has a single format.
func (m *Mem) TableFormat() TableFormat { return 1 }

// CheckTable implements Engine.
func (m *Mem) CheckTable(path string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	_, err := m.readTables([]string{path})
	return err
}

// memSSTWriter implements TableWriter for Mem.
type memSSTWriter struct {
	output io.WriteCloser
	last   []byte // previous key, or nil
	size   uint64
	err    error
}

func (t *memSSTWriter) add(kind opKind, a, b []byte) error {
	if t.err != nil {
		return t.err
	}
	rec := []byte{byte(kind)}
	rec = append(binary.AppendUvarint(rec, uint64(len(a))), a...)
	rec = append(binary.AppendUvarint(rec, uint64(len(b))), b...)
	t.size += uint64(len(rec))
	_, t.err = t.output.Write(rec)
	return t.err
}

func (t *memSSTWriter) DeleteRange(start, end []byte) error { return t.add(opDeleteRange, start, end) }

func (t *memSSTWriter) Set(key, value []byte) error {
	if t.err == nil && t.last != nil && bytes.Compare(t.last, key) >= 0 {
		t.err = fmt.Errorf("write table: keys out of order: %x after %x", key, t.last)
	}
	t.last = append(t.last[:0:0], key...)
	return t.add(opSet, key, value)
}

func (t *memSSTWriter) Size() uint64 { return t.size }
func (t *memSSTWriter) Close() error { return errors.Join(t.err, t.output.Close()) }

func readTable(b []byte) ([]op, error) {
	var ops []op
	cut := func() ([]byte, bool) {
		n, w := binary.Uvarint(b)
		if w <= 0 || n > uint64(len(b)-w) {
			return nil, false
		}
		x := b[w : w+int(n)]
		b = b[w+int(n):]
		return x, true
	}
	for len(b) > 0 {
		kind := opKind(b[0])
		b = b[1:]
		x, ok := cut()
		y, ok2 := cut()
		if !ok || !ok2 || kind != opSet && kind != opDeleteRange {
			return nil, &base.Corruption{Where: "ingested table", Cause: errors.New("truncated")}
		}
		ops = append(ops, op{kind, append([]byte{}, x...), append([]byte{}, y...)})
	}
	return ops, nil
}

// tableBounds returns the span covered by a table's writes.
func tableBounds(ops []op) (s Span) {
	for _, o := range ops {
		end := o.value
		if o.kind == opSet {
			end = append(o.key[:len(o.key):len(o.key)], 0)
		}
		if s.Start == nil || bytes.Compare(o.key, s.Start) < 0 {
			s.Start = o.key
		}
		if bytes.Compare(end, s.End) > 0 {
			s.End = end
		}
	}
	return s
}

// readTables returns the range deletions of the tables at paths, followed by their keys. The caller must hold mu.
func (m *Mem) readTables(paths []string) ([]op, error) {
	var dels, sets []op
	var spans []Span
	for _, p := range paths {
		f := m.files[p]
		if f == nil {
			return nil, fmt.Errorf("%s: no such file", p)
		}
		ops, err := readTable(f.content())
		if err != nil {
			return nil, err
		}
		for _, o := range ops {
			if o.kind == opSet {
				sets = append(sets, o)
			} else {
				dels = append(dels, o)
			}
		}
		if len(ops) > 0 {
			spans = append(spans, tableBounds(ops))
		}
	}
	slices.SortFunc(spans, func(a, b Span) int { return bytes.Compare(a.Start, b.Start) })
	for i := range len(spans) - 1 {
		if bytes.Compare(spans[i].End, spans[i+1].Start) > 0 {
			return nil, fmt.Errorf("ingest: tables overlap at %x", spans[i+1].Start)
		}
	}
	return append(dels, sets...), nil
}

// Ingest implements Engine. Like a sync, it makes earlier commits durable.
func (m *Mem) Ingest(paths []string, excise Span) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return ErrClosed
	}
	if keys.Split(excise.Start) != len(excise.Start) || keys.Split(excise.End) != len(excise.End) {
		return errors.New("ingest: the excised span must not start or end between versions of a key")
	}
	ops, err := m.readTables(paths)
	if err != nil {
		return err
	}
	m.sync(len(m.journal))
	ops = append([]op{{opDeleteRange, excise.Start, excise.End}}, ops...)
	applyOps(m.durable, ops)
	m.applyVisible(ops)
	for _, p := range paths {
		delete(m.files, p)
	}
	return nil
}

// StagingDir implements Engine.
func (m *Mem) StagingDir() string { return "staging" }

// checkStaged returns an error unless path is below the staging directory and the engine is open. The caller must hold
// mu.
func (m *Mem) checkStaged(path string) error {
	if m.closed {
		return ErrClosed
	}
	if rel, err := filepath.Rel(m.StagingDir(), path); err != nil || !filepath.IsLocal(rel) {
		return fmt.Errorf("%s is not in the staging directory", path)
	}
	return nil
}

// CreateFile implements Engine.
func (m *Mem) CreateFile(path string) (File, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.checkStaged(path); err != nil {
		return nil, err
	}
	f := &memFile{}
	m.files[path] = f
	return f, nil
}

// CreateScratch implements Engine.
func (m *Mem) CreateScratch(path string) (File, error) { return m.CreateFile(path) }

// OpenFile implements Engine.
func (m *Mem) OpenFile(path string) (File, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.checkStaged(path); err != nil {
		return nil, err
	}
	if f := m.files[path]; f != nil {
		return f, nil
	}
	return nil, fmt.Errorf("%s: no such file", path)
}

// RemoveAll implements Engine.
func (m *Mem) RemoveAll(path string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err := m.checkStaged(path); err != nil {
		return err
	}
	for p := range m.files {
		if p == path || strings.HasPrefix(p, path+"/") {
			delete(m.files, p)
		}
	}
	return nil
}

// memFile is a file of Mem.
type memFile struct {
	mu   sync.Mutex
	data []byte
}

// content returns the file's data. Appending to the file does not change the result.
func (f *memFile) content() []byte {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.data
}
func (f *memFile) Write(p []byte) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.data = append(f.data, p...)
	return len(p), nil
}

func (f *memFile) WriteAt(p []byte, off int64) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if need := int(off) + len(p); need > len(f.data) {
		f.data = append(f.data, make([]byte, need-len(f.data))...)
	}
	return copy(f.data[off:], p), nil
}

func (f *memFile) ReadAt(p []byte, off int64) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if off >= int64(len(f.data)) {
		return 0, io.EOF
	}
	n := copy(p, f.data[off:])
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

func (f *memFile) Sync() error { return nil }

func (f *memFile) Close() error { return nil }

func (f *memFile) Size() (int64, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return int64(len(f.data)), nil
}
