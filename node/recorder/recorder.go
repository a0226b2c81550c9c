// Package recorder keeps a node's latest diagnostic data, such as the passes of the planner, as opaque records in files
// of bounded size. Unlike node/events, it keeps nothing in memory.
//
// A Recorder is for diagnosis, so it never harms its node: Append does no I/O, and records are dropped and counted if
// the disk is full or too slow. Nothing is synced, so a power failure may lose the latest records. An idle Recorder has
// no timer and no open file.
package recorder

import (
	"errors"
	"io"
	"io/fs"
	"iter"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
)

// Config configures a Recorder. All fields are required.
type Config struct {
	// Path is the file of the latest records. When it is full, it is renamed to Path + ".old", replacing the previous
	// file of that name.
	Path string
	// MaxBytes limits both files together. At least the latest MaxBytes/4 bytes are kept, and nearly MaxBytes/2 if
	// records are small. MaxBytes/4 is also the limit for one record, and for the total of the records that wait for
	// the disk.
	MaxBytes int64
	Logger   *slog.Logger
}

// Record is what Append was called with.
type Record struct {
	UnixMicros int64
	Data       []byte
}

// Recorder appends records to a file. It is safe for concurrent use.
type Recorder struct {
	cfg     Config
	writer  sync.WaitGroup
	dropped atomic.Uint64

	mu      sync.Mutex // never held during I/O
	queue   []byte     // encoded records
	queued  uint64     // number of records in queue
	writing bool       // a goroutine will write the queue
	closed  bool

	diskMu  sync.Mutex // held during I/O; taken before mu
	size    int64      // total size of the intact records in the file at Path
	failing bool       // the last write has failed, and that was logged
}

// Open continues the file of an earlier run, after its last intact record. It only logs errors: a node must run without
// its history.
func Open(cfg Config) *Recorder {
	r := &Recorder{cfg: cfg}
	f, err := os.OpenFile(cfg.Path, os.O_RDWR, 0)
	if err == nil {
		for record := range decode(f, r.maxRecord()) {
			r.size += headerBytes + int64(len(record.Data))
		}
		err = errors.Join(f.Truncate(r.size), f.Close())
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		cfg.Logger.Warn("cannot open a file of the flight recorder", "file", cfg.Path, "error", err)
	}
	return r
}

// Append copies data into a new record, and returns at once. A nil or closed Recorder discards it.
func (r *Recorder) Append(unixMicros int64, data []byte) {
	if r == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed || int64(len(r.queue)+headerBytes+len(data)) > r.maxRecord() {
		r.dropped.Add(1)
		return
	}
	r.queue = appendRecord(r.queue, Record{unixMicros, data})
	r.queued++
	if !r.writing {
		r.writing = true
		r.writer.Go(r.write)
	}
}

// Read returns the records with from <= UnixMicros <= to, in the order of Append. It waits for the disk, and takes time
// in proportion to the files' size. A damaged record hides the rest of its file. The caller owns the records.
func (r *Recorder) Read(from, to int64) iter.Seq[Record] {
	return func(yield func(Record) bool) {
		files := r.openFiles()
		for _, f := range files {
			defer func() { _ = f.Close() }() // the file was only read
		}
		for _, f := range files {
			for record := range decode(f, r.maxRecord()) {
				if from <= record.UnixMicros && record.UnixMicros <= to &&
					!yield(Record{record.UnixMicros, append([]byte(nil), record.Data...)}) {
					return
				}
			}
		}
	}
}

// Dropped returns the number of records since Open that were not written.
func (r *Recorder) Dropped() uint64 { return r.dropped.Load() }

// Close writes the remaining records. Read still works afterwards.
func (r *Recorder) Close() {
	r.mu.Lock()
	r.closed = true
	r.mu.Unlock()
	r.writer.Wait()
}

func (r *Recorder) maxRecord() int64 { return r.cfg.MaxBytes / 4 }

func (r *Recorder) oldPath() string { return r.cfg.Path + ".old" }

// write runs until the queue is empty.
func (r *Recorder) write() {
	for more := true; more; {
		r.diskMu.Lock()
		r.flush()
		r.diskMu.Unlock()
		r.mu.Lock()
		more = r.queued > 0
		r.writing = more
		r.mu.Unlock()
	}
}

// flush writes the queue, or drops it if the write fails. r.diskMu is held.
func (r *Recorder) flush() {
	r.mu.Lock()
	data, records := r.queue, r.queued
	r.queue, r.queued = nil, 0
	r.mu.Unlock()
	if records == 0 {
		return
	}
	err := r.store(data)
	if err != nil {
		r.dropped.Add(records)
		if !r.failing {
			r.cfg.Logger.Warn("the flight recorder drops records", "file", r.cfg.Path, "error", err)
		}
	}
	r.failing = err != nil
}

// store writes data after the last intact record, so it overwrites what a failed write has left.
func (r *Recorder) store(data []byte) error {
	if r.size+int64(len(data)) > r.cfg.MaxBytes/2 {
		if err := os.Rename(r.cfg.Path, r.oldPath()); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		r.size = 0
	}
	f, err := os.OpenFile(r.cfg.Path, os.O_WRONLY|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	if end, err := f.Seek(0, io.SeekEnd); err == nil && end < r.size {
		r.size = 0 // an operator has deleted or emptied the file
	}
	if _, err = f.WriteAt(data, r.size); err == nil {
		r.size += int64(len(data))
	}
	return errors.Join(err, f.Close())
}

// openFiles flushes the queue, and opens the files that exist, the older one first.
func (r *Recorder) openFiles() (files []*os.File) {
	r.diskMu.Lock()
	defer r.diskMu.Unlock()
	r.flush()
	for _, path := range []string{r.oldPath(), r.cfg.Path} {
		if f, err := os.Open(path); err == nil {
			files = append(files, f)
		}
	}
	return files
}
