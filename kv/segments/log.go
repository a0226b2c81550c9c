package segments

import (
	"cmp"
	"errors"
	"io"
	"sync"
	"sync/atomic"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
)

// Config configures a Log.
type Config struct {
	Engine engine.Engine
	// ReadOnly opens the log without writing to the disk. Only Read and Close may be called.
	ReadOnly bool
	// Seed determines the salts. It must be random, and different at each start.
	Seed uint64
	// SegmentBytes is the size at which the next segment begins; 0 is the default, 8 MiB.
	SegmentBytes int
}

// Log is a log of records. It is safe for concurrent use. After an error of Sync or ReleaseOldest, all later calls of
// both fail.
type Log struct {
	cfg     Config
	dir     engine.SegmentDir
	first   atomic.Uint64 // number of the oldest segment
	durable atomic.Uint64 // the Position up to which records are on disk

	mu            sync.Mutex
	end           Position       // position after the last appended record
	pending       []frame        // appended, and not written yet
	prerequisites []func() error // must have returned before the pending frames are written
	spare         []byte         // buffer for the next frame
	files         map[uint64]engine.File

	// writeMu is held during all writes to the disk. It is locked before mu.
	writeMu sync.Mutex
	active  activeSegment
	free    []uint64 // numbers of released segments, whose files can be reused
	err     error
}

type frame struct {
	position Position
	data     []byte
}

// activeSegment is the newest segment. Its file field is nil if an earlier process wrote the segment.
type activeSegment struct {
	header
	file      engine.File
	end, size int // the offset after the last frame, and the size of the file
}

// Open reads the log and calls visit for each record, in order. The record is valid only during the call. Open returns
// a *base.Corruption if a segment is missing or damaged. It creates no file: the first Sync does.
func Open(cfg Config, visit func(Ref, []byte) error) (*Log, error) {
	cfg.SegmentBytes = cmp.Or(cfg.SegmentBytes, SegmentBytes)
	l := &Log{cfg: cfg, dir: cfg.Engine.Segments(), files: make(map[uint64]engine.File)}
	if err := l.load(visit); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	l.end = position(l.active.number+1, headerLen) // never write after a frame that may be torn
	l.durable.Store(uint64(position(l.active.number, l.active.end)))
	return l, nil
}

func (l *Log) load(visit func(Ref, []byte) error) error {
	known, err := readBounds(l.cfg.Engine)
	if err != nil {
		return err
	}
	numbers, err := l.dir.List()
	if err != nil {
		return err
	}
	l.first.Store(known.first)
	l.active.number = known.first - 1
	var buf []byte
	for _, n := range numbers {
		if n < known.first {
			l.free = append(l.free, n)
			continue
		}
		if n != l.active.number+1 {
			return corrupt(l.active.number+1, "its file is missing")
		}
		if buf, err = l.loadSegment(n, buf, visit); err != nil {
			return err
		}
	}
	if l.active.number < known.last {
		return corrupt(l.active.number+1, "its file is missing")
	}
	if l.cfg.ReadOnly || len(l.files) == 0 {
		return nil
	}
	// A killed process may have left its last frame, or the name of its last file, only in the page cache. Sync both,
	// because from now on they count as durable.
	last, err := l.dir.OpenWritable(l.active.number)
	if err != nil {
		return err
	}
	return errors.Join(last.Sync(), last.Close(), l.dir.Sync())
}

// loadSegment visits the records of the segment after the active one, and makes it active. It returns buf for reuse.
func (l *Log) loadSegment(n uint64, buf []byte, visit func(Ref, []byte) error) ([]byte, error) {
	f, err := l.dir.Open(n)
	if err != nil {
		return nil, err
	}
	l.files[n] = f
	if buf, err = readFile(f, buf); err != nil {
		return nil, err
	}
	h, ok := decodeHeader(buf)
	switch {
	case !ok || h.number != n:
		return nil, corrupt(n, "its header is damaged")
	case n > l.first.Load() && h.previousLen != l.active.end:
		return nil, corrupt(n-1, "it ends at offset %d instead of %d", l.active.end, h.previousLen)
	}
	length, err := scanFrames(buf[headerLen:], position(n, headerLen), h.salt, visit)
	l.active = activeSegment{header: h, end: headerLen + length}
	if err == nil {
		err = engine.ConfirmRead(f, buf[l.active.end:], int64(l.active.end)) // before it counts as a torn write
	}
	if err == nil && containsFrame(buf[l.active.end:], h.salt) {
		err = corrupt(n, "the frame at offset %d is damaged, and is not the last one", l.active.end)
	}
	return buf, err
}

// Append copies a record of less than 1 GiB to the end of the log. It does not wait for the disk. If prerequisite is
// not nil, it must return without an error before this record or any later record is written.
func (l *Log) Append(record []byte, prerequisite func() error) Ref {
	l.mu.Lock()
	defer l.mu.Unlock()
	if prerequisite != nil {
		l.prerequisites = append(l.prerequisites, prerequisite)
	}
	full := l.end.offset() >= l.cfg.SegmentBytes
	if full {
		l.end = position(l.end.Segment()+1, headerLen)
	}
	if full || len(l.pending) == 0 {
		l.pending = append(l.pending, frame{l.end, append(l.spare, make([]byte, frameHeaderLen)...)})
		l.end, l.spare = l.end+frameHeaderLen, nil
	}
	f := &l.pending[len(l.pending)-1]
	f.data = append(byteOrder.AppendUint32(f.data, uint32(len(record))), record...)
	ref := refOf(l.end+recordHeaderLen, record)
	l.end = ref.End()
	return ref
}

// Durable returns the position up to which the log is on disk.
func (l *Log) Durable() Position { return Position(l.durable.Load()) }

// Sync returns when the log is on disk up to a position. Concurrent calls share one write and one sync.
func (l *Log) Sync(upTo Position) error {
	if l.Durable() >= upTo {
		return nil
	}
	l.writeMu.Lock()
	defer l.writeMu.Unlock()
	if l.err == nil && l.Durable() < upTo {
		l.err = l.flush()
	}
	return l.err
}

// flush writes and syncs all pending frames. The caller holds l.writeMu.
func (l *Log) flush() error {
	l.mu.Lock()
	frames, prerequisites := l.pending, l.prerequisites
	l.pending, l.prerequisites = nil, nil
	l.mu.Unlock()
	for _, wait := range prerequisites {
		if err := wait(); err != nil {
			return err
		}
	}
	for _, f := range frames {
		if n := f.position.Segment(); n != l.active.number {
			if err := l.beginSegment(n); err != nil {
				return err
			}
		}
		assert.That(f.position.offset() == l.active.end, "a frame is not written where its references point")
		if err := l.write(f.data); err != nil {
			return err
		}
		l.durable.Store(uint64(position(l.active.number, l.active.end)))
		if cap(f.data) <= spareBufferBytes {
			l.mu.Lock()
			l.spare = f.data[:0]
			l.mu.Unlock()
		}
	}
	return nil
}

func (l *Log) write(frame []byte) error {
	a := &l.active
	sealFrame(frame, a.salt)
	at := a.end
	a.end += len(frame)
	if a.end > a.size {
		// Extend the file with zeros, one page at a time. For a larger write the kernel would use a larger unit of its
		// page cache, and count that whole unit as dirty after each frame.
		page := make([]byte, min(pageBytes, l.cfg.SegmentBytes))
		for a.size < a.end+min(growBytes, l.cfg.SegmentBytes/4) {
			if _, err := a.file.WriteAt(page, int64(a.size)); err != nil {
				return err
			}
			a.size += len(page)
		}
	}
	if _, err := a.file.WriteAt(frame, int64(at)); err != nil {
		return err
	}
	return a.file.Sync()
}

// beginSegment creates a segment, in a free file if there is one. The file gets its name only when the header is
// durable.
func (l *Log) beginSegment(n uint64) error {
	assert.Debug(n == l.active.number+1, "the log skips a segment")
	var from uint64 // a new file gets the temporary number 0, which no segment has
	if len(l.free) > 0 {
		from, l.free = l.free[0], l.free[1:]
	}
	f, err := l.dir.OpenWritable(from)
	if err != nil {
		return err
	}
	l.mu.Lock()
	l.files[n] = f
	l.mu.Unlock()
	h := header{number: n, salt: base.NewRand(l.cfg.Seed+n).Uint64() | 1, previousLen: l.active.end}
	if _, err := f.WriteAt(h.encode(), 0); err != nil {
		return err
	}
	size, err := f.Size()
	if err = errors.Join(err, f.Sync()); err != nil {
		return err
	}
	if err := l.dir.Rename(from, n); err != nil {
		return err
	}
	if err := l.dir.Sync(); err != nil {
		return err
	}
	l.active = activeSegment{header: h, file: f, end: headerLen, size: max(headerLen, int(size))}
	wait, err := l.commitBounds()
	if err != nil {
		return err
	}
	return wait()
}

// commitBounds stores which segments must exist. The caller holds l.writeMu.
func (l *Log) commitBounds() (wait func() error, err error) {
	b := l.cfg.Engine.NewBatch()
	if err = (bounds{l.first.Load(), l.active.number}).write(b); err == nil {
		wait, err = b.CommitSync()
	}
	if err != nil {
		b.Close()
	}
	return wait, err
}

// ErrReleased is returned by Read for a record whose segment was released.
var ErrReleased = errors.New("the segment of the Raft log was released")

// Read returns a copy of a record, after waiting until it is on disk. It returns a *base.Corruption if the record is
// damaged.
func (l *Log) Read(ref Ref) ([]byte, error) {
	if err := l.Sync(ref.End()); err != nil {
		return nil, err
	}
	n := ref.At.Segment()
	l.mu.Lock()
	f := l.files[n]
	l.mu.Unlock()
	if f == nil {
		return nil, ErrReleased
	}
	record := make([]byte, ref.size)
	_, err := io.ReadFull(io.NewSectionReader(f, int64(ref.At.offset()), int64(ref.size)), record)
	switch {
	case n < l.first.Load():
		return nil, ErrReleased
	case err != nil:
		return nil, err
	case checksum(record) != ref.crc:
		return nil, corrupt(n, "the record at offset %d is damaged", ref.At.offset())
	}
	return record, nil
}

// ExpiredSegment returns the number of the oldest segment if the log has too many, and otherwise 0.
func (l *Log) ExpiredSegment() uint64 {
	if first := l.first.Load(); l.Durable().Segment() > first+uint64(keepSegments) {
		return first
	}
	return 0
}

// ReleaseOldest drops the segment that ExpiredSegment returns. Before that, it syncs all earlier appends to the log and
// all earlier commits to the engine.
func (l *Log) ReleaseOldest() error {
	n, wait, err := l.advanceFirst()
	if err == nil {
		err = wait()
	}
	l.writeMu.Lock()
	defer l.writeMu.Unlock()
	if err == nil {
		err = l.recycle(n)
	}
	l.err = cmp.Or(l.err, err)
	return l.err
}

// advanceFirst records in the engine that the oldest segment is no longer part of the log, and returns its number.
func (l *Log) advanceFirst() (n uint64, wait func() error, err error) {
	l.writeMu.Lock()
	defer l.writeMu.Unlock()
	if l.err == nil {
		l.err = l.flush()
	}
	if l.err != nil {
		return 0, nil, l.err
	}
	assert.That(l.first.Load() < l.active.number, "the newest segment is released")
	n = l.first.Add(1) - 1
	wait, err = l.commitBounds()
	return n, wait, err
}

// recycle keeps the file of a released segment for the next one, and removes any other free file.
func (l *Log) recycle(n uint64) error {
	l.mu.Lock()
	f := l.files[n]
	delete(l.files, n)
	l.mu.Unlock()
	err := f.Close()
	for _, other := range l.free {
		err = errors.Join(err, l.dir.Remove(other))
	}
	l.free = []uint64{n}
	return err
}

// Close closes the files. Records that were not synced are lost.
func (l *Log) Close() (err error) {
	l.writeMu.Lock()
	defer l.writeMu.Unlock()
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, f := range l.files {
		err = errors.Join(err, f.Close())
	}
	clear(l.files)
	l.err = cmp.Or(l.err, engine.ErrClosed)
	return err
}
