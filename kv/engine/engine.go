// Package engine is the storage interface: an ordered map of byte strings with atomic batches, snapshots, and tables
// that can be exported from one store and ingested into another.
//
// There are two implementations: Pebble, and an ordered map in memory for the simulator, with an explicit journal of
// unsynced writes. Both pass the same conformance suite (enginetest).
//
// Keys are ordered bytewise. For keys of replicated data (kv/keys), bloom filters are built on the prefix before the
// revision, and the revision is a block property.
package engine

import (
	"context"
	"errors"
	"io"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/keys"
)

// ErrNotFound is returned for a missing key.
var ErrNotFound = errors.New("not found")

// Span is [Start, End) of engine keys. Both must be set.
type Span = keys.Span

// Reader reads keys. A Snapshot shows a fixed state, while an Engine and a Batch show the current state.
type Reader interface {
	// Get returns a copy of the value, or ErrNotFound.
	Get(key []byte) ([]byte, error)
	// NewIter returns an unpositioned iterator over the current state; later writes are not visible to it. The caller
	// must close it. A second Close has no effect.
	NewIter(IterOptions) (Iterator, error)
}

// IterOptions are the bounds and filters of an iterator.
type IterOptions struct {
	Lower, Upper []byte // Upper is exclusive; both must be set
	// Prefix promises that only SeekPrefixGE is called, which enables bloom filters.
	Prefix bool
	// MinRevision allows the engine to skip blocks of replicated data whose revisions are all lower. Keys of lower
	// revisions may still be returned, even deleted ones. 0 disables the filter.
	MinRevision base.Revision
	// BelowRevision, if not nil, also allows the engine to skip blocks whose revisions are all at or above
	// *BelowRevision. The user of the iterator may lower the value between two moves. Keys outside of the two limits
	// may still be returned, even deleted ones.
	BelowRevision *base.Revision
}

// Iterator iterates over keys in order. Key and Value are valid until the next move. An iterator that passed one end of
// its bounds can return with a step in the other direction. After SeekPrefixGE only Next is allowed.
type Iterator interface {
	SeekGE(key []byte) bool
	SeekLT(key []byte) bool
	// SeekPrefixGE moves to the first key ≥ key with the same prefix (keys.Split), or becomes invalid. It fails if key
	// is out of bounds and neither bound has its prefix.
	SeekPrefixGE(key []byte) bool
	First() bool
	Last() bool
	Next() bool
	Prev() bool
	// NextPrefix moves to the first key with a different prefix. It fails if the upper bound is between versions of a
	// key.
	NextPrefix() bool
	Valid() bool
	Key() []byte
	Value() ([]byte, error)
	// Error returns the first error. Check it when the iterator becomes invalid.
	Error() error
	Close() error
}

// Writer collects writes. It copies the arguments.
type Writer interface {
	Set(key, value []byte) error
	Delete(key []byte) error
	DeleteRange(start, end []byte) error
}

// Batch is a set of writes that become visible and durable atomically. An indexed batch is also a Reader, which shows
// the engine's current state with the batch's writes applied. A Batch is not safe for concurrent use.
type Batch interface {
	Reader // panics unless the batch was made by NewIndexedBatch
	Writer
	// Len returns the encoded size in bytes.
	Len() int
	Empty() bool
	// CommitNoSync makes the batch visible. A later sync makes it durable, never before an earlier batch.
	CommitNoSync() error
	// CommitSync makes the batch visible and returns a function. That function waits until the batch is durable, and
	// then closes the batch. The function may be called once, from any goroutine.
	CommitSync() (wait func() error, err error)
	// Close discards an uncommitted batch and releases a committed one. It may be called twice.
	Close() error
}

// Snapshot is a fixed view of the engine. Neither later writes nor ingestions affect it. It retains disk space until it
// is closed. A second Close has no effect.
type Snapshot interface {
	Reader
	Close() error
}

// Engine is a store.
type Engine interface {
	Reader
	NewBatch() Batch
	NewIndexedBatch() Batch
	NewSnapshot() Snapshot

	// NewTable starts an SSTable, which holds sorted keys and range deletions. The deletions affect only older data.
	// The table can be ingested into this or another store. Keys must be added in ascending order. If format is 0, or
	// newer than the store's own format, the table gets the store's format.
	NewTable(w io.WriteCloser, format TableFormat) (TableWriter, error)
	// TableFormat returns the newest table format that this store reads.
	TableFormat() TableFormat
	// CheckTable returns an error if the file at path is not a table, or is in a format that this store does not read.
	CheckTable(path string) error
	// Ingest atomically and durably ingests the tables at paths. Earlier commits become durable, too. It first deletes
	// everything in excise, then applies the range deletions of each table, then adds the keys. The engine takes
	// ownership of the files. Tables must not overlap. The bounds of excise must not lie between versions of a key.
	// Commits are blocked for a shorter time if the memtables overlap neither excise nor the tables (see Flush).
	Ingest(paths []string, excise Span) error

	// StagingDir returns the directory for tables to be ingested, on the engine's file system. Opening the engine
	// deletes its contents.
	StagingDir() string
	// CreateFile and OpenFile access files below StagingDir on the engine's file system (in memory for Mem).
	CreateFile(path string) (File, error)
	// CreateScratch creates a temporary file that is never ingested. Its Sync has no effect, and its contents are not
	// written to disk while the system has enough memory.
	CreateScratch(path string) (File, error)
	OpenFile(path string) (File, error)
	RemoveAll(path string) error

	// Segments returns the directory of the Raft log's segments (kv/segments), on the engine's file system. Writes to
	// segments and batches become durable independently, so a crash may keep either without the other.
	Segments() SegmentDir

	// Flush writes the memtables to disk.
	Flush() error
	// Size estimates the disk usage of a span in bytes.
	Size(Span) (uint64, error)
	// Compact rewrites a span to reclaim the disk space of overwritten and deleted keys, and waits until this is done.
	// It does not block reads or writes. If ctx ends, Compact returns, and the compactions that have started finish in
	// the background.
	Compact(ctx context.Context, s Span) error
	Metrics() Metrics
	// Close closes the engine. Later calls return ErrClosed. Iterators and snapshots must be closed first: Close may
	// fail while some are open. It may be called again.
	Close() error
}

// File is a file in the staging directory, or a log segment.
type File interface {
	io.ReaderAt
	io.WriterAt
	io.Writer
	io.Closer
	Sync() error
	Size() (int64, error)
}

// TableWriter writes a table.
type TableWriter interface {
	// DeleteRange deletes the span's keys in the receiving store when the table is ingested. It does not affect keys of
	// this or other tables of the same ingestion.
	DeleteRange(start, end []byte) error
	Set(key, value []byte) error
	// Size returns the approximate number of bytes written so far.
	Size() uint64
	// Close finishes the table and closes the underlying writer.
	Close() error
}

// Metrics are the engine's counters since it was opened. They are for operators; replicated logic must not depend on
// them.
type Metrics struct {
	Syncs           uint64 // syncs of the write-ahead log and the log segments
	BytesWritten    uint64 // bytes written to the write-ahead log, the log segments and tables
	DiskBytes       uint64 // disk usage without the log segments, whose size is bounded
	LiveBytes       uint64 // part of DiskBytes: estimated size without overwritten and deleted data
	MemtableBytes   uint64
	BlockCacheBytes uint64 // includes the row cache
	Compactions     uint64
}
