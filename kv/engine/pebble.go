package engine

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/cairndb/cairn/internal/platform"
)

// PebbleConfig configures a Pebble engine.
type PebbleConfig struct {
	Dir string
	FS  vfs.FS // default: the operating system's
	// Faults, if not nil, injects faults into FS.
	Faults     *DiskFaults
	CacheBytes int64 // size of the block cache
	// Reserve, if not nil, is the reserve in Dir. The engine then also adapts to the size of the file system.
	Reserve *Reserve
	// ReadOnly opens an existing store without changing anything except its lock file. Writes fail.
	ReadOnly bool
	// MustExist makes OpenPebble fail if Dir holds no store, instead of creating a store. ReadOnly implies it.
	MustExist bool
	Logger    *slog.Logger
	// OnFatal is called once for a disk error or corruption after which the engine refuses all calls. A write or
	// background goroutine that hits the error never returns, so OnFatal must not wait for users of the engine.
	OnFatal func(error)
}

// EnsureDefaults sets fields that are zero.
func (c *PebbleConfig) EnsureDefaults() {
	if c.FS == nil {
		c.FS = vfs.Default
	}
	if c.Faults != nil {
		c.FS = c.Faults.wrap(c.FS)
	}
	if c.CacheBytes == 0 {
		c.CacheBytes = BlockCacheBytes
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.OnFatal == nil {
		c.OnFatal = func(err error) { panic(err) }
	}
	c.MustExist = c.MustExist || c.ReadOnly
}

// Validate returns all errors of the configuration, joined.
func (c *PebbleConfig) Validate() error {
	var errs []error
	if c.Dir == "" {
		errs = append(errs, errors.New("missing directory"))
	}
	if c.CacheBytes < 0 {
		errs = append(errs, errors.New("negative cache size"))
	}
	return errors.Join(errs...)
}

// Pebble is an Engine on disk. Its methods are safe for concurrent use.
type Pebble struct {
	cfg       PebbleConfig
	lifecycle *lifecycle
	db        *pebble.DB
	cache     *pebble.Cache
	rowCache  rowCache
	lock      *pebble.Lock
	dir       *os.File // holds the lock of the directory itself; nil if there is none

	spaceAtOpen Space       // the zero value without a reserve
	lacksSpace  atomic.Bool // the last piece of a manual compaction has failed with ErrNoSpace

	logs       openLogs
	synced     syncedFile
	walFailure atomic.Pointer[error] // the first error of any WAL file

	opening    atomic.Bool // pebble.Open has not returned yet
	hasFlushed atomic.Bool // see stopIfOpening

	syncs, segmentBytes atomic.Uint64
	levelsChanged       chan struct{} // capacity 1

	// excising blocks new snapshots during an ingestion. Pebble lists the affected snapshots when an excision starts,
	// and panics if a snapshot is created after that.
	excising sync.RWMutex
}

var _ Engine = (*Pebble)(nil)

// Pebble subtracts its memtables from the block cache, so the size of the cache bounds the memory of both. A smaller
// memtableBytes would produce tables that are too small for the lower levels of the LSM tree.
//
// memtables is the number of full memtables at which commits block until a flush: one being filled, one being flushed,
// and one for each snapshot being ingested (SnapshotsInFlight), because an ingestion starts a new memtable even if the
// current one is almost empty. Only the written part of a memtable takes memory.
const (
	memtableBytes    = 16 << 20
	minMemtableBytes = 1 << 20
	maxMemtables     = 2 + SnapshotsInFlight
)

// With random keys, each compaction out of level 0 rewrites the whole next level, the base level. Pebble's defaults do
// that after every second flush, with a base level of up to 64 MiB. These values write about 40 % less, and a read
// checks about two more bloom filters (docs/design/storage.md). Each flush adds at most one sublevel.
const (
	compactAtSublevels    = 4
	stopWritesAtSublevels = 16
	tablesPerMemtable     = 8 // gives Pebble's default size of tables for a memtable of full size
	baseLevelMemtables    = 2
)

// Data blocks are small, because most reads are of a single key and decompress a whole block. Index blocks are large,
// so that the index of a table has a single level up to about 125 MB.
const (
	blockBytes      = 4 << 10
	indexBlockBytes = 256 << 10
)

// OpenPebble opens the store in a directory, or creates it. It fails if another process has the store open.
func OpenPebble(cfg PebbleConfig) (*Pebble, error) { return openPebble(cfg, cfg.FS == nil) }

// openPebble opens a store. onDisk tells whether the files of cfg.FS are those of the operating system.
func openPebble(cfg PebbleConfig, onDisk bool) (*Pebble, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	p := &Pebble{
		cfg:           cfg,
		lifecycle:     newLifecycle(),
		logs:          openLogs{onDisk: onDisk},
		levelsChanged: make(chan struct{}, 1),
	}
	if err := p.lockDir(); err != nil {
		return nil, err
	}
	if cfg.Reserve != nil {
		p.spaceAtOpen = cfg.Reserve.Space()
		p.cfg.FS = cfg.Reserve.wrap(cfg.FS, p.StagingDir())
	}
	if err := p.checkBeforeOpen(); err != nil {
		return nil, errors.Join(err, p.unlock())
	}
	if !cfg.ReadOnly {
		p.freeStagedSpace()
	}
	p.cache = pebble.NewCache(cfg.CacheBytes)
	if err := p.openDB(); err != nil {
		if p.lifecycle.cause() != nil {
			return nil, err // blocked goroutines still use the cache and the lock
		}
		p.cache.Unref()
		return nil, errors.Join(err, p.unlock())
	}
	if err := p.rowCache.open(); err != nil {
		return nil, errors.Join(err, p.Close())
	}
	if cfg.ReadOnly {
		return p, nil
	}
	if err := errors.Join(p.cfg.FS.RemoveAll(p.StagingDir()), p.cfg.FS.MkdirAll(p.StagingDir(), 0o755)); err != nil {
		return nil, errors.Join(err, p.Close())
	}
	return p, nil
}

// lockDir locks the store's directory against other processes, after creating it if necessary.
func (p *Pebble) lockDir() (err error) {
	if !p.cfg.MustExist {
		if err := p.cfg.FS.MkdirAll(p.cfg.Dir, 0o755); err != nil {
			return err
		}
	} else if _, err := p.cfg.FS.Stat(p.cfg.Dir); err != nil {
		return fmt.Errorf("open store: %w", err)
	}
	if err = p.flockDir(); err == nil {
		p.lock, err = pebble.LockDirectory(p.cfg.Dir, p.cfg.FS)
		if err != nil {
			p.funlockDir()
		}
	}
	var path *fs.PathError
	var errno syscall.Errno
	switch {
	case err == nil:
		return nil
	case errors.As(err, &path), errors.As(err, &errno) && errno != syscall.EAGAIN && errno != syscall.EACCES:
		return fmt.Errorf("lock store: %w", err)
	}
	return fmt.Errorf("the store is in use by another process (%w)", err)
}

// flockDir locks the directory itself, because Pebble's lock ends when someone deletes the file LOCK. It fails only if
// the directory is already locked. Other errors are ignored, because not every file system can lock a directory.
func (p *Pebble) flockDir() error {
	if !p.logs.onDisk {
		return nil
	}
	dir, err := os.Open(p.cfg.Dir)
	if err != nil {
		return nil
	}
	if err := platform.TryLock(dir); errors.Is(err, platform.ErrLocked) {
		return errors.Join(err, dir.Close())
	}
	p.dir = dir
	return nil
}

func (p *Pebble) funlockDir() {
	if p.dir != nil {
		// Close alone would not release the lock while a newly forked child process shares the descriptor.
		_ = platform.Unlock(p.dir)
		_ = p.dir.Close()
	}
}

func (p *Pebble) unlock() error {
	defer p.funlockDir()
	return p.lock.Close()
}

// freeStagedSpace deletes the staged files of an existing store, because opening the store needs disk space. The WAL
// never refers to staged files: Pebble links a table into the store, durably, before it logs the ingestion.
func (p *Pebble) freeStagedSpace() {
	if store, err := pebble.Peek(p.cfg.Dir, p.cfg.FS); err == nil && store.Exists {
		_ = p.cfg.FS.RemoveAll(p.StagingDir()) // OpenPebble repeats the removal, and reports its error
	}
}

// openDB opens Pebble in a goroutine of its own, because a fatal error blocks the goroutine that hits it.
func (p *Pebble) openDB() error {
	opened := make(chan error, 1)
	go func() {
		opts := p.options()
		opts.Lock, opts.ReadOnly, opts.ErrorIfNotExists = p.lock, p.cfg.ReadOnly, p.cfg.MustExist
		p.opening.Store(true)
		db, err := pebble.Open(p.cfg.Dir, opts)
		p.opening.Store(false)
		p.db = db
		opened <- markCorruption(p.cfg.Dir, err)
	}()
	select {
	case err := <-opened:
		if err == nil {
			err = p.lifecycle.markOpened(p.cfg.OnFatal)
		}
		return openError(p.cfg.Dir, err)
	case <-p.lifecycle.failed:
		return openError(p.cfg.Dir, p.lifecycle.cause())
	}
}

// memtableSize returns memtableBytes, or less if the memtables would not fit into a small cache or on a small disk.
func (p *Pebble) memtableSize() int64 {
	return max(minMemtableBytes, min(p.spaceAtOpen.LogFileBytes(memtableBytes), p.cfg.CacheBytes/maxMemtables))
}

func (p *Pebble) options() *pebble.Options {
	opts := &pebble.Options{
		FS:                      &logFS{FS: p.cfg.FS, engine: p},
		Comparer:                comparer,
		Cache:                   p.cache,
		MaxOpenFiles:            min(openTablesMax, platform.MaxOpenFiles()/platform.StoreShare),
		MemTableSize:            uint64(p.memtableSize()),
		FormatMajorVersion:      storeFormat,
		BlockPropertyCollectors: []func() pebble.BlockPropertyCollector{newRevisionCollector},
		Logger:                  pebbleLogger{p},
		EventListener:           p.listener(),

		MemTableStopWritesThreshold: maxMemtables,
		L0CompactionThreshold:       2 * compactAtSublevels, // Pebble counts each sublevel twice here
		L0StopWritesThreshold:       stopWritesAtSublevels,
		LBaseMaxBytes:               baseLevelMemtables * p.memtableSize(),
		// The WAL is rarely synced. Without this option, the sync that closes a WAL file would write a memtable's worth
		// of data, and block commits meanwhile.
		WALBytesPerSync: WriteBackBytes,
	}
	// The default scheduler also polls ten times a second, in case the number of concurrent compactions may grow. Here
	// that number is constant, and the polling would be a third of an idle node's wake-ups.
	opts.Experimental.CompactionScheduler = pebble.NewConcurrencyLimitSchedulerWithNoPeriodicGrantingForTest()
	opts.TargetFileSizes[0] = p.memtableSize() / tablesPerMemtable
	for i := range opts.Levels {
		opts.Levels[i].FilterPolicy = bloom.FilterPolicy(10)
		opts.Levels[i].BlockSize = blockBytes
		opts.Levels[i].IndexBlockSize = indexBlockBytes
	}
	return opts
}

// Flush implements Engine. It returns early if the engine fails.
func (p *Pebble) Flush() error {
	if err := p.lifecycle.enter(); err != nil {
		return err
	}
	defer p.lifecycle.leave()
	flushed := make(chan error, 1)
	go func() { flushed <- p.db.Flush() }() // never returns if Pebble cannot create a new WAL file
	select {
	case err := <-flushed:
		return wrap("store", err)
	case <-p.lifecycle.failed:
		return p.lifecycle.cause()
	}
}

// Compact implements Engine. It returns early if the engine fails.
func (p *Pebble) Compact(ctx context.Context, s Span) error {
	if err := p.lifecycle.enter(); err != nil {
		return err
	}
	defer p.lifecycle.leave()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		select {
		case <-p.lifecycle.failed:
			cancel()
		case <-ctx.Done():
		}
	}()
	err := p.compactInPieces(ctx, s)
	select {
	case <-p.lifecycle.failed:
		return p.lifecycle.cause()
	default:
	}
	if err != nil && ctx.Err() != nil {
		return ctx.Err() // not an error of the store
	}
	return wrap("store", err)
}

// compactInPieces compacts a span a few tables at a time. A compaction frees its input only when its output is
// complete, so a single one could need as much space as the whole span. If a piece finds no space, the later pieces may
// still free some.
func (p *Pebble) compactInPieces(ctx context.Context, s Span) (err error) {
	levels, err := p.db.SSTables(pebble.WithKeyRangeFilter(s.Start, s.End))
	if err != nil {
		return err
	}
	tables := slices.Concat(levels...)
	slices.SortFunc(tables, func(a, b pebble.SSTableInfo) int {
		return comparer.Compare(a.Largest.UserKey, b.Largest.UserKey)
	})
	bounds, size := [][]byte{s.Start}, int64(0)
	for _, t := range tables {
		size += int64(t.Size)
		end, previous := t.Largest.UserKey, bounds[len(bounds)-1]
		if size >= baseLevelMemtables*p.memtableSize() &&
			comparer.Compare(previous, end) < 0 && comparer.Compare(end, s.End) < 0 {
			bounds, size = append(bounds, end), 0
		}
	}
	bounds = append(bounds, s.End)
	for i, end := range bounds[1:] {
		// Each piece may flush. If level 0 cannot be compacted, further flushes would finally block all writes.
		if p.lacksSpace.Load() && p.db.Metrics().Levels[0].Sublevels >= stopWritesAtSublevels/2 {
			return ErrNoSpace
		}
		pieceErr := p.db.Compact(ctx, bounds[i], end, false /* parallelize */)
		p.lacksSpace.Store(errors.Is(pieceErr, ErrNoSpace))
		if errors.Is(pieceErr, ErrNoSpace) {
			err = pieceErr
		} else if pieceErr != nil {
			return pieceErr
		}
	}
	return err
}

// Size implements Engine.
func (p *Pebble) Size(s Span) (uint64, error) {
	if err := p.lifecycle.enter(); err != nil {
		return 0, err
	}
	defer p.lifecycle.leave()
	n, err := p.db.EstimateDiskUsage(s.Start, s.End)
	return n, wrap("store", err)
}

// CompactionsLag reports whether level 0 is halfway to the size at which Pebble blocks all commits.
func (p *Pebble) CompactionsLag() bool { return p.hasSublevels(stopWritesAtSublevels / 2) }

// NearsStall reports whether level 0 has three quarters of the size at which Pebble blocks all commits. It may wait for
// the disk.
func (p *Pebble) NearsStall() bool { return p.hasSublevels(stopWritesAtSublevels * 3 / 4) }

// LevelsChanged returns a channel that is signaled when the result of NearsStall may have changed. It is for one
// receiver.
func (p *Pebble) LevelsChanged() <-chan struct{} { return p.levelsChanged }

func (p *Pebble) signalLevelsChanged() {
	select {
	case p.levelsChanged <- struct{}{}:
	default:
	}
}

func (p *Pebble) hasSublevels(least int32) bool {
	if p.lifecycle.enter() != nil {
		return false
	}
	defer p.lifecycle.leave()
	return p.db.Metrics().Levels[0].Sublevels >= least
}

// Metrics implements Engine.
func (p *Pebble) Metrics() Metrics {
	if p.lifecycle.enter() != nil {
		return Metrics{}
	}
	defer p.lifecycle.leave()
	m := p.db.Metrics()
	total := m.Total()
	disk := m.DiskSpaceUsage()
	garbage := m.WAL.ObsoletePhysicalSize + m.Table.Local.ObsoleteSize +
		m.Table.Local.ZombieSize + m.BlobFiles.Local.ObsoleteSize +
		m.BlobFiles.Local.ZombieSize + m.Table.Garbage.PointDeletionsBytesEstimate +
		m.Table.Garbage.RangeDeletionsBytesEstimate
	return Metrics{
		Syncs: p.syncs.Load(),
		BytesWritten: p.segmentBytes.Load() + m.WAL.BytesWritten + total.TableBytesFlushed +
			total.TableBytesCompacted + total.TableBytesIngested,
		DiskBytes:       disk,
		LiveBytes:       disk - min(disk, garbage),
		MemtableBytes:   m.MemTable.Size + m.MemTable.ZombieSize, // Pebble keeps a flushed memtable for reuse
		BlockCacheBytes: uint64(m.BlockCache.Size + rowCacheBytes - p.rowCache.rows.RemainingCost()),
		Compactions:     uint64(m.Compact.Count),
	}
}

// Close implements Engine. It waits for active calls. Pebble frees its memory manually, so Close fails without closing
// anything while iterators or snapshots are open, and may be called again. After a fatal error it closes nothing
// either, because background work may be blocked; the process is expected to exit.
func (p *Pebble) Close() error {
	mustClose, err := p.lifecycle.beginClose()
	if !mustClose {
		return err
	}
	p.rowCache.rows.Close()
	closed := make(chan error, 1)
	go func() { closed <- p.db.Close() }()
	select {
	case err = <-closed:
	case <-p.lifecycle.failed: // the goroutine that has met the error is blocked, and may hold a lock of Pebble
		return p.lifecycle.cause()
	}
	p.cache.Unref()
	return errors.Join(wrap("store", err), p.unlock())
}
