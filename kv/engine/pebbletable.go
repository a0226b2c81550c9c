package engine

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/objstorage/objstorageprovider"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// NewTable implements Engine.
func (p *Pebble) NewTable(w io.WriteCloser, format TableFormat) (TableWriter, error) {
	if err := p.lifecycle.enter(); err != nil {
		return nil, err
	}
	defer p.lifecycle.leave()
	f, ok := w.(*stagedFile)
	if !ok {
		return nil, errors.New("NewTable: the file must be created with CreateFile")
	}
	o := p.options()
	o.EnsureDefaults()
	if format == 0 || format > p.TableFormat() {
		format = p.TableFormat()
	}
	wo := o.MakeWriterOptions(6 /* level */, sstable.TableFormat(format)+tableFormatOffset)
	return &pebbleTable{writer: sstable.NewWriter(objstorageprovider.NewFileWritable(f), wo)}, nil
}

type pebbleTable struct{ writer *sstable.Writer }

func (t *pebbleTable) DeleteRange(start, end []byte) error { return t.writer.DeleteRange(start, end) }
func (t *pebbleTable) Set(key, value []byte) error         { return t.writer.Set(key, value) }
func (t *pebbleTable) Size() uint64                        { return t.writer.Raw().EstimatedSize() }
func (t *pebbleTable) Close() error                        { return t.writer.Close() }

// Ingest implements Engine. It syncs the log first. Pebble does not do so for tables that overlap no memtable, so a
// crash could keep the tables and lose earlier batches.
func (p *Pebble) Ingest(paths []string, excise Span) error {
	if err := p.lifecycle.enter(); err != nil {
		return err
	}
	defer p.lifecycle.leave()
	if p.cfg.ReadOnly {
		return pebble.ErrReadOnly
	}
	defer p.stopOnWALPanic()
	defer p.rowCache.invalidate(writtenRows{all: true})
	p.excising.Lock()
	defer p.excising.Unlock()
	if err := p.db.Delete(excisionMark, pebble.Sync); err != nil {
		return wrap("store", err)
	}
	span := pebble.KeyRange{Start: excise.Start, End: excise.End}
	_, err := p.db.IngestAndExcise(context.Background(), paths, nil, nil, span)
	return wrap("ingested table", err)
}

// excisionMark is a key that is never set. It works around a panic in Pebble. Before an excision, each affected
// snapshot must switch to referencing tables, which happens when Pebble flushes a memtable with keys in the snapshot's
// span. If no memtable has such a key, Pebble does not flush, and then panics. Ingest deletes excisionMark, so that the
// memtable always has such a key.
var excisionMark = []byte{0x01, 0x00}

// StagingDir implements Engine.
func (p *Pebble) StagingDir() string { return filepath.Join(p.cfg.Dir, "staging") }

// stagedFile writes data back to disk continuously instead of in one sync at the end, which would delay the WAL syncs
// of concurrent writes.
type stagedFile struct {
	vfs.File
	end, writtenBack int64 // end offset of the last write, and of the last write-back
	scratch          bool  // the file need not be durable
}

// Sync implements File.
func (f *stagedFile) Sync() error {
	if f.scratch {
		return nil
	}
	return f.File.Sync()
}

// Write implements File.
func (f *stagedFile) Write(p []byte) (int, error) {
	n, err := f.File.Write(p)
	if err != nil {
		return n, err
	}
	return n, f.maybeWriteBack(f.end + int64(n))
}

// WriteAt implements File.
func (f *stagedFile) WriteAt(p []byte, off int64) (int, error) {
	n, err := f.File.WriteAt(p, off)
	if err != nil {
		return n, err
	}
	return n, f.maybeWriteBack(off + int64(n))
}

func (f *stagedFile) maybeWriteBack(end int64) error {
	f.end = end
	if f.scratch || end-f.writtenBack < WriteBackBytes {
		return nil
	}
	f.writtenBack = end
	_, err := f.File.SyncTo(end) // SyncTo waits only for the previous write-back
	return err
}

// Size implements File.
func (f *stagedFile) Size() (int64, error) {
	st, err := f.Stat()
	if err != nil {
		return 0, err
	}
	return st.Size(), nil
}

// enterStaging begins a call that accesses path, which must be in the staging directory or be that directory.
func (p *Pebble) enterStaging(path string) error {
	rel, err := filepath.Rel(p.StagingDir(), path)
	if err != nil || !filepath.IsLocal(rel) {
		return fmt.Errorf("%s is not in the staging directory", path)
	}
	if p.cfg.ReadOnly {
		return pebble.ErrReadOnly
	}
	return p.lifecycle.enter()
}

// CreateFile implements Engine.
func (p *Pebble) CreateFile(path string) (File, error) { return p.createFile(path, false /* scratch */) }

// CreateScratch implements Engine.
func (p *Pebble) CreateScratch(path string) (File, error) {
	return p.createFile(path, true /* scratch */)
}

func (p *Pebble) createFile(path string, scratch bool) (File, error) {
	if err := p.enterStaging(path); err != nil {
		return nil, err
	}
	defer p.lifecycle.leave()
	if err := p.cfg.FS.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, err
	}
	f, err := p.cfg.FS.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, err
	}
	return &stagedFile{File: f, scratch: scratch}, nil
}

// OpenFile implements Engine.
func (p *Pebble) OpenFile(path string) (File, error) {
	if err := p.enterStaging(path); err != nil {
		return nil, err
	}
	defer p.lifecycle.leave()
	f, err := p.cfg.FS.OpenReadWrite(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, err
	}
	return &stagedFile{File: f}, nil
}

// RemoveAll implements Engine.
func (p *Pebble) RemoveAll(path string) error {
	if err := p.enterStaging(path); err != nil {
		return err
	}
	defer p.lifecycle.leave()
	return p.cfg.FS.RemoveAll(path)
}
