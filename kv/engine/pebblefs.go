package engine

import (
	"fmt"
	"strings"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// logFS wraps the files of Pebble, mainly those of its write-ahead log (WAL), for four purposes:
//
//   - It counts their syncs for the metrics.
//   - It records the syncs of the WAL and of the manifest (synced.go).
//   - It confirms what Pebble reads from the WAL and from the manifest (reread.go).
//   - Pebble panics after some errors: if it cannot create the next WAL file or close the previous file, if it cannot
//     sync its directory, and at the end of Open. logFS instead stops the engine, as for any other disk error, and
//     blocks the goroutine that hit the error.
type logFS struct {
	vfs.FS
	engine *Pebble
}

// Open implements vfs.FS.
func (l *logFS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	if fileNumber(name, manifestName) > 0 || fileNumber(name, walName) > 0 {
		return openConfirmed(l.FS, name, opts...)
	}
	return l.FS.Open(name, opts...)
}

// Create implements vfs.FS.
func (l *logFS) Create(name string, cat vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := l.FS.Create(name, cat)
	if n := fileNumber(name, manifestName); n > 0 && err == nil {
		return &manifestFile{File: f, synced: &l.engine.synced, number: n}, nil
	}
	if strings.HasSuffix(name, ".dbtmp") && err == nil {
		return &optionsFile{File: f, engine: l.engine}, nil
	}
	return l.wrapLog(name, f, l.engine.stopIfOpening(err))
}

// ReuseForWrite implements vfs.FS.
func (l *logFS) ReuseForWrite(old, name string, cat vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := l.FS.ReuseForWrite(old, name, cat)
	return l.wrapLog(name, f, l.engine.stopIfOpening(err))
}

// Rename implements vfs.FS.
func (l *logFS) Rename(old, name string) error { return l.engine.stopIfOpening(l.FS.Rename(old, name)) }

// List implements vfs.FS.
func (l *logFS) List(dir string) ([]string, error) {
	names, err := l.FS.List(dir)
	return names, l.engine.stopIfOpening(err)
}

// OpenDir implements vfs.FS.
func (l *logFS) OpenDir(name string) (vfs.File, error) {
	f, err := l.FS.OpenDir(name)
	if err != nil {
		return nil, err
	}
	return &directory{File: f, engine: l.engine}, nil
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

// directory is a directory that Pebble has opened to sync it.
type directory struct {
	vfs.File
	engine *Pebble
}

// Sync implements vfs.File.
func (d *directory) Sync() error {
	if err := d.File.Sync(); err != nil {
		d.engine.failAndBlock(fmt.Errorf("cannot sync the directory of the store: %w", err))
	}
	return nil
}

// optionsFile is the temporary file to which pebble.Open writes its options, as its last step.
type optionsFile struct {
	vfs.File
	engine *Pebble
}

// Write implements vfs.File.
func (f *optionsFile) Write(p []byte) (int, error) {
	n, err := f.File.Write(p)
	return n, f.engine.stopIfOpening(err)
}

// Sync implements vfs.File.
func (f *optionsFile) Sync() error { return f.engine.stopIfOpening(f.File.Sync()) }

// Close implements vfs.File.
func (f *optionsFile) Close() error { return f.engine.stopIfOpening(f.File.Close()) }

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
