package engine

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// SegmentDir is the directory of a store's log segments (kv/segments), which are named by number. It is safe for
// concurrent use.
type SegmentDir interface {
	// List returns the numbers of all files, in ascending order.
	List() ([]uint64, error)
	// Open opens a file for reading.
	Open(n uint64) (File, error)
	// OpenWritable opens a file for reading and writing, and creates it if necessary.
	OpenWritable(n uint64) (File, error)
	// Rename renames a file. Open handles stay valid.
	Rename(from, to uint64) error
	Remove(n uint64) error
	// Sync makes the names of all files durable.
	Sync() error
}

const segmentDirName = "raft"

// Segments implements Engine.
func (p *Pebble) Segments() SegmentDir {
	return &pebbleSegments{engine: p, fs: p.cfg.FS, dir: p.cfg.FS.PathJoin(p.cfg.Dir, segmentDirName)}
}

type pebbleSegments struct {
	engine *Pebble
	fs     vfs.FS
	dir    string
}

func segmentName(n uint64) string { return fmt.Sprintf("%06d.seg", n) }

func (d *pebbleSegments) path(n uint64) string { return d.fs.PathJoin(d.dir, segmentName(n)) }

func (d *pebbleSegments) List() (numbers []uint64, err error) {
	names, err := d.fs.List(d.dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for _, name := range names {
		var n uint64
		if _, err := fmt.Sscanf(name, "%d.seg", &n); err == nil && name == segmentName(n) {
			numbers = append(numbers, n)
		}
	}
	slices.Sort(numbers)
	return numbers, err
}

func (d *pebbleSegments) Open(n uint64) (File, error) {
	f, err := d.fs.Open(d.path(n))
	if err != nil {
		return nil, err
	}
	return &segmentFile{f, d.engine, nil}, nil
}

func (d *pebbleSegments) OpenWritable(n uint64) (File, error) {
	if err := d.fs.MkdirAll(d.dir, 0o755); err != nil {
		return nil, wrap("store", err)
	}
	f, err := d.fs.OpenReadWrite(d.path(n), vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, wrap("store", err)
	}
	return &segmentFile{f, d.engine, d.engine.logs.add(d.path(n))}, nil
}

func (d *pebbleSegments) Rename(from, to uint64) error {
	return wrap("store", d.engine.logs.rename(d.path(from), d.path(to), d.fs.Rename))
}

func (d *pebbleSegments) Sync() error {
	for _, path := range []string{d.dir, d.engine.cfg.Dir} { // the directory itself may be new
		dir, err := d.fs.OpenDir(path)
		if err == nil {
			err = errors.Join(dir.Sync(), dir.Close())
		}
		if err != nil {
			return wrap("store", err)
		}
	}
	return nil
}

func (d *pebbleSegments) Remove(n uint64) error { return d.fs.Remove(d.path(n)) }

// segmentFile counts its writes and syncs in the engine's metrics.
type segmentFile struct {
	vfs.File
	engine  *Pebble
	openLog *openLog // nil if the file is only read
}

func (f *segmentFile) WriteAt(b []byte, off int64) (int, error) {
	n, err := f.File.WriteAt(b, off)
	f.engine.segmentBytes.Add(uint64(max(n, 0)))
	return n, wrap("store", err)
}

func (f *segmentFile) Sync() error {
	f.engine.syncs.Add(1)
	if err := f.SyncData(); err != nil {
		return wrap("store", err)
	}
	return f.engine.checkStillPresent(f.openLog)
}

func (f *segmentFile) Close() error {
	f.openLog.remove()
	return f.File.Close()
}

func (f *segmentFile) Size() (int64, error) {
	st, err := f.Stat()
	if err != nil {
		return 0, err
	}
	return st.Size(), nil
}

// Segments implements Engine.
func (m *Mem) Segments() SegmentDir { return memSegments{m} }

type memSegments struct{ engine *Mem }

func (d memSegments) List() ([]uint64, error) {
	d.engine.mu.Lock()
	defer d.engine.mu.Unlock()
	return slices.Sorted(maps.Keys(d.engine.segments)), nil
}

func (d memSegments) Open(n uint64) (File, error) {
	d.engine.mu.Lock()
	defer d.engine.mu.Unlock()
	if f := d.engine.segments[n]; f != nil {
		return f, nil
	}
	return nil, &fs.PathError{Op: "open", Path: segmentName(n), Err: fs.ErrNotExist}
}

func (d memSegments) OpenWritable(n uint64) (File, error) {
	d.engine.mu.Lock()
	defer d.engine.mu.Unlock()
	if d.engine.segments[n] == nil {
		d.engine.segments[n] = &memSegment{engine: d.engine}
	}
	return d.engine.segments[n], nil
}

func (d memSegments) Rename(from, to uint64) error {
	d.engine.mu.Lock()
	defer d.engine.mu.Unlock()
	d.engine.segments[to] = d.engine.segments[from]
	delete(d.engine.segments, from)
	return nil
}

func (d memSegments) Remove(n uint64) error {
	d.engine.mu.Lock()
	defer d.engine.mu.Unlock()
	delete(d.engine.segments, n)
	return nil
}

func (memSegments) Sync() error { return nil }

// memSegment is a file whose writes are readable only after a sync, so that a test fails at once if the code forgets to
// sync.
type memSegment struct {
	memFile
	engine   *Mem
	unsynced []memWrite // guarded by engine.mu
}

type memWrite struct {
	data []byte
	off  int64
}

func (f *memSegment) WriteAt(b []byte, off int64) (int, error) {
	f.engine.mu.Lock()
	defer f.engine.mu.Unlock()
	f.unsynced = append(f.unsynced, memWrite{slices.Clone(b), off})
	f.engine.bytes += uint64(len(b))
	return len(b), nil
}

func (f *memSegment) Sync() error {
	f.engine.mu.Lock()
	defer f.engine.mu.Unlock()
	for _, w := range f.unsynced {
		_, _ = f.memFile.WriteAt(w.data, w.off) // cannot fail
	}
	f.unsynced = nil
	f.engine.syncs++
	return nil
}

// crash returns a copy of the file for the engine m, with torn writes. The first half of each unsynced write survives
// if bit 0 of halves is set, and the second half survives if bit 1 is set.
func (f *memSegment) crash(m *Mem, halves int) *memSegment {
	c := &memSegment{engine: m}
	c.data = slices.Clone(f.content())
	for _, w := range f.unsynced {
		mid := len(w.data) / 2
		if halves&1 != 0 {
			_, _ = c.memFile.WriteAt(w.data[:mid], w.off) // cannot fail
		}
		if halves&2 != 0 {
			_, _ = c.memFile.WriteAt(w.data[mid:], w.off+int64(mid)) // cannot fail
		}
	}
	return c
}
