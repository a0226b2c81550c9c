package engine

import (
	"fmt"
	"strings"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// logFS wraps the files of the write-ahead log. It counts their syncs, which are the unit for the disk cost of a put.
// Pebble panics if it cannot create the next WAL file or close the previous one, for instance on a full disk. logFS
// stops the engine first, as for any other disk error, and blocks the goroutine that hit the error. It also records the
// syncs of the WAL and of the manifest (synced.go).
type logFS struct {
	vfs.FS
	p *Pebble
}

// Create implements vfs.FS.
func (l *logFS) Create(name string, cat vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := l.FS.Create(name, cat)
	if n := fileNumber(name, manifestName); n > 0 && err == nil {
		return &manifestFile{File: f, synced: &l.p.synced, number: n}, nil
	}
	return l.wrapLog(name, f, err)
}

// ReuseForWrite implements vfs.FS.
func (l *logFS) ReuseForWrite(old, name string, cat vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := l.FS.ReuseForWrite(old, name, cat)
	return l.wrapLog(name, f, err)
}

// Unwrap implements vfs.FS.
func (l *logFS) Unwrap() vfs.FS { return l.FS }

func (l *logFS) wrapLog(name string, f vfs.File, err error) (vfs.File, error) {
	if !strings.HasSuffix(name, ".log") {
		return f, err
	}
	if err == nil {
		return &logFile{File: f, p: l.p, number: fileNumber(name, walName), open: l.p.logs.add(name)}, nil
	}
	if l.p.life.running() {
		l.p.stop(fmt.Errorf("cannot create a new WAL file: %w", err))
	}
	return f, err
}

type logFile struct {
	vfs.File
	p      *Pebble
	number uint64
	open   *openLog
	failed atomic.Pointer[error] // first error of a write or sync
}

// Write implements vfs.File.
func (f *logFile) Write(p []byte) (int, error) {
	n, err := f.File.Write(p)
	return n, f.recordError(err)
}

// Sync implements vfs.File.
func (f *logFile) Sync() error { return f.sync(f.File.Sync) }

// SyncData implements vfs.File.
func (f *logFile) SyncData() error { return f.sync(f.File.SyncData) }

func (f *logFile) sync(do func() error) error {
	f.p.syncs.Add(1)
	err := do()
	if err == nil {
		err = f.p.checkSynced(f.open)
	}
	if err == nil {
		f.p.synced.update(func(s *syncedState) { s.WAL = max(s.WAL, f.number) })
	}
	return f.recordError(err)
}

// Close implements vfs.File.
func (f *logFile) Close() error {
	f.open.remove()
	err := f.recordError(f.File.Close())
	if cause := f.failed.Load(); cause != nil && f.p.life.running() { // then the file must get a successor
		f.p.stop(fmt.Errorf("cannot close a WAL file: %w", *cause))
	}
	return err
}

func (f *logFile) recordError(err error) error {
	if err != nil {
		f.failed.CompareAndSwap(nil, &err)
		f.p.walFailure.CompareAndSwap(nil, &err)
	}
	return err
}

// stopOnWALPanic must be deferred by each function that commits. Pebble writes the WAL in the background, and after an
// error it panics in the next commit, which would also end a database that embeds the node.
func (p *Pebble) stopOnWALPanic() {
	if cause := p.walFailure.Load(); cause != nil && recover() != nil {
		p.stop(fmt.Errorf("cannot write a WAL file: %w", *cause))
	}
}
