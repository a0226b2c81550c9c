package sim

import (
	"bytes"
	"errors"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/engine/enginetest"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/kv/segments"
	"github.com/cairndb/cairn/node/store"
)

// disk is the storage that survives a process.
type disk interface {
	open() (engine.Engine, error)
	// crash closes the engine. It keeps all synced data, and drops up to lose percent of the unsynced batches, newest
	// first. With lose == 0, only the process was killed.
	crash(r *base.Rand, lose int64) error
	// image returns the data that would remain after a crash now, or nil if the disk does not support this.
	image(r *base.Rand, lose int64) *engine.Mem
}

// mapDisk is an ordered map that tracks unsynced data.
type mapDisk struct {
	eng *engine.Mem
	// logged indexes the entries in the log segments. The segments have been read up to the position in scanned.
	logged  map[rangeIndex]loggedEntry
	scanned segments.Position
}

type loggedEntry struct{ term, segment uint64 }

// termInSegments returns the term of the latest entry at an index in the synced log segments, or 0.
func (d *mapDisk) termInSegments(at rangeIndex) (term uint64) {
	if d.logged == nil {
		d.logged = make(map[rangeIndex]loggedEntry)
	}
	dir := d.eng.Segments()
	// The error can be ignored: it leaves entries out of the index, so the check that needs them fails.
	d.scanned, _ = segments.ScanFrom(dir, d.scanned, func(ref segments.Ref, raw []byte) error {
		id, entries, err := store.DecodeRecord(raw)
		for _, e := range entries {
			d.logged[rangeIndex{id, e.GetIndex()}] = loggedEntry{e.GetTerm(), ref.At.Segment()}
		}
		return err
	})
	if _, err := dir.Open(d.logged[at].segment); err != nil {
		return 0
	}
	return d.logged[at].term
}

func (d *mapDisk) open() (engine.Engine, error) { return d.eng, nil }

func (d *mapDisk) crash(r *base.Rand, lose int64) error {
	*d = mapDisk{eng: d.image(r, lose)}
	return nil
}

func (d *mapDisk) image(r *base.Rand, lose int64) *engine.Mem {
	unsynced := d.eng.Unsynced()
	keep := unsynced
	if lose > 0 {
		// Any prefix may remain; lose limits the dropped part.
		least := int64(unsynced) * (100 - min(lose, 100)) / 100
		keep = int(least + r.Int63n(int64(unsynced)-least+1))
	}
	return d.eng.Crash(keep)
}

// pebbleDisk is Pebble on an in-memory file system. The progress of its background work differs between runs. To stay
// deterministic, it syncs only on request, and a crash keeps all or none of the unsynced data.
type pebbleDisk struct {
	disk *enginetest.Disk
	eng  *engine.Pebble
}

func (d *pebbleDisk) open() (engine.Engine, error) {
	if d.eng == nil {
		eng, err := d.disk.Open()
		if err != nil {
			return nil, err
		}
		d.eng = eng
	}
	return d.eng, nil
}

func (d *pebbleDisk) crash(_ *base.Rand, lose int64) error {
	if lose < 50 {
		// Only the process has crashed: the operating system keeps the written data.
		if err := syncNow(d.eng); err != nil {
			return err
		}
	}
	d.disk = d.disk.Crash(0)
	err := d.eng.Close()
	d.eng = nil
	return err
}

func (d *pebbleDisk) image(*base.Rand, int64) *engine.Mem { return nil }

func syncNow(eng engine.Engine) error {
	wait, err := eng.NewBatch().CommitSync()
	if err != nil {
		return err
	}
	return wait()
}

// faultyEngine wraps the engine of a process to inject faults. Syncs take simulated time, and writes fail while err is
// set. It calls reachPoint at each crash point, which is a named place where a fault can crash the process.
type faultyEngine struct {
	engine.Engine
	deferSync         bool // sync when the returned function is called, not at the commit
	err               error
	reachPoint, count func(name string)
	onReplicaCreated  func(id base.RangeID, replica uint64)
	onHardState       func(id base.RangeID, hard []byte)
}

var _ engine.Engine = (*faultyEngine)(nil)

var errDisk = errors.New("input/output error (simulated)")

// NewBatch implements engine.Engine.
func (f *faultyEngine) NewBatch() engine.Batch {
	return &faultyBatch{Batch: f.Engine.NewBatch(), engine: f}
}

// NewIndexedBatch implements engine.Engine.
func (f *faultyEngine) NewIndexedBatch() engine.Batch {
	return &faultyBatch{Batch: f.Engine.NewIndexedBatch(), engine: f, applies: true}
}

// Segments implements engine.Engine.
func (f *faultyEngine) Segments() engine.SegmentDir { return faultySegments{f.Engine.Segments(), f} }

type faultySegments struct {
	engine.SegmentDir
	engine *faultyEngine
}

// OpenWritable implements engine.SegmentDir.
func (d faultySegments) OpenWritable(n uint64) (engine.File, error) {
	f, err := d.SegmentDir.OpenWritable(n)
	return faultySegment{f, d.engine}, err
}

// Rename implements engine.SegmentDir.
func (d faultySegments) Rename(from, to uint64) error {
	if from != 0 { // a new file starts with the number 0
		d.engine.count("log segments recycled")
	}
	return d.SegmentDir.Rename(from, to)
}

type faultySegment struct {
	engine.File
	engine *faultyEngine
}

// WriteAt implements engine.File. A crash after it tears the write.
func (f faultySegment) WriteAt(b []byte, off int64) (int, error) {
	f.engine.reachPoint("before append")
	if f.engine.err != nil {
		return 0, f.engine.err
	}
	defer f.engine.reachPoint("after append")
	return f.File.WriteAt(b, off)
}

// Ingest implements engine.Engine.
func (f *faultyEngine) Ingest(paths []string, excise engine.Span) error {
	f.reachPoint("before ingest")
	if f.err != nil {
		return f.err
	}
	err := f.Engine.Ingest(paths, excise)
	f.reachPoint("after ingest")
	return err
}

type faultyBatch struct {
	engine.Batch
	engine   *faultyEngine
	applies  bool // the batch applies committed entries
	splits   bool // applies a split, which creates a replica
	merges   bool // applies a merge, which subsumes a replica
	newRange base.RangeID
}

// Set implements engine.Writer.
func (b *faultyBatch) Set(key, value []byte) error {
	if id, ok := keys.DecodeRaftReplicaID(key); ok && b.applies {
		b.splits, b.newRange = true, id
		b.engine.onReplicaCreated(id, decodeUint64(value))
	}
	b.merges = b.merges || b.applies && keys.IsRaftTombstone(key)
	if b.splits && bytes.Equal(key, keys.RaftHardState(b.newRange)) {
		b.engine.onHardState(b.newRange, value)
	}
	return b.Batch.Set(key, value)
}

// CommitNoSync implements engine.Batch.
func (b *faultyBatch) CommitNoSync() error {
	b.engine.reachPoint("before apply")
	if b.splits {
		b.engine.reachPoint("before split")
	}
	if b.merges {
		b.engine.reachPoint("before merge")
	}
	if b.engine.err != nil {
		return b.engine.err
	}
	err := b.Batch.CommitNoSync()
	b.engine.reachPoint("after apply")
	if b.splits {
		b.engine.reachPoint("after split")
	}
	if b.merges {
		b.engine.reachPoint("after merge")
	}
	return err
}

// CommitSync implements engine.Batch.
func (b *faultyBatch) CommitSync() (func() error, error) {
	b.engine.reachPoint("before append")
	if b.engine.err != nil {
		return nil, b.engine.err
	}
	if !b.engine.deferSync {
		wait, err := b.Batch.CommitSync()
		b.engine.reachPoint("after append")
		return wait, err
	}
	if err := b.Batch.CommitNoSync(); err != nil {
		return nil, err
	}
	return func() error {
		defer b.Batch.Close()
		return syncNow(b.engine.Engine)
	}, nil
}
