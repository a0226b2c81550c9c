package engine

import (
	"fmt"
	"strings"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// logFS wraps the files of Pebble's write-ahead log (WAL), for three purposes:
//
//   - It counts their syncs for the metrics.
//   - It records the syncs of the WAL and of the manifest (synced.go).
//   - Pebble panics if it cannot create the next WAL file or close the previous file, for instance on a full disk.
//     logFS instead stops the engine, as for any other disk error, and blocks the goroutine that hit the error.
type logFS struct {
	vfs.FS
	engine *Pebble
}

// Create implements vfs.FS.
func (l *logFS) Create(name string, cat vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := l.FS.Create(name, cat)
	if n := fileNumber(name, manifestName); n > 0 && err == nil {
		return &manifestFile{File: f, synced: &l.engine.synced, number: n}, nil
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
		return &logFile{
			File:    f,
			engine:  l.engine,
			number:  fileNumber(name, walName),
			openLog: l.engine.logs.add(name),
		}, nil
	}
	if l.engine.lifecycle.running() {
		l.engine.failAndBlock(fmt.Errorf("cannot create a new WAL file: %w", err))
	}
	return f, err
}

type logFile struct {
	vfs.File
	engine  *Pebble
	number  uint64
	openLog *openLog
	failed  atomic.Pointer[error] // first error of a write or sync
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
	f.engine.syncs.Add(1)
	err := do()
	if err == nil {
		err = f.engine.checkStillPresent(f.openLog)
	}
	if err == nil {
		f.engine.synced.update(func(s *syncedState) { s.WAL = max(s.WAL, f.number) })
	}
	return f.recordError(err)
}

// Close implements vfs.File.
func (f *logFile) Close() error {
	f.openLog.remove()
	err := f.recordError(f.File.Close())
	// A running engine closes a WAL file only to switch to the next file. Pebble would panic on an error at that point.
	if cause := f.failed.Load(); cause != nil && f.engine.lifecycle.running() {
		f.engine.failAndBlock(fmt.Errorf("cannot close a WAL file: %w", *cause))
	}
	return err
}

func (f *logFile) recordError(err error) error {
	if err != nil {
		f.failed.CompareAndSwap(nil, &err)
		f.engine.walFailure.CompareAndSwap(nil, &err)
	}
	return err
}

// stopOnWALPanic must be deferred by each function that commits. Pebble writes the WAL in the background, and after an
// error it panics in the next commit. That panic would also crash a database that embeds the node.
func (p *Pebble) stopOnWALPanic() {
	if cause := p.walFailure.Load(); cause != nil && recover() != nil {
		p.failAndBlock(fmt.Errorf("cannot write a WAL file: %w", *cause))
	}
}
