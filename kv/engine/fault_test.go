package engine_test

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
)

// openOn opens a store in memory. The channel receives the error that is passed to OnFatal.
func openOn(fs vfs.FS) (p *engine.Pebble, fatal chan error, err error) {
	fatal = make(chan error, 1) // OnFatal is called once; a second call would block and fail the test
	p, err = engine.OpenPebble(engine.PebbleConfig{Dir: "store", FS: fs, OnFatal: func(err error) { fatal <- err }})
	return p, fatal, err
}

func set(t *testing.T, e engine.Engine, key string) {
	t.Helper()
	b := e.NewBatch()
	if err := errors.Join(b.Set([]byte(key), make([]byte, 1000)), b.CommitNoSync(), b.Close()); err != nil {
		t.Fatal(err)
	}
}

// wantEnded verifies that the engine has stopped.
func wantEnded(t *testing.T, p *engine.Pebble) {
	t.Helper()
	if _, err := p.Get([]byte("a")); !errors.Is(err, engine.ErrClosed) {
		t.Errorf("Get on a stopped store: got error %v, want ErrClosed", err)
	}
	if err := p.Close(); err != nil {
		t.Errorf("Close: got error %v", err)
	}
}

// openFilling opens a store with data in its memtable. Operations of the given kind then fail with ENOSPC on files with
// the given suffix.
func openFilling(t *testing.T, kind errorfs.OpKind, suffix string) (*engine.Pebble, chan error) {
	t.Helper()
	full := errorfs.Toggle{Injector: errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == kind && strings.HasSuffix(op.Path, suffix) {
			return syscall.ENOSPC
		}
		return nil
	})}
	p, fatal, err := openOn(errorfs.Wrap(vfs.NewMem(), &full))
	if err != nil {
		t.Fatal(err)
	}
	set(t, p, "a")
	full.On()
	return p, fatal
}

// TestFullDiskStopsStore: a full disk during a flush stops the store. Pebble alone would retry forever.
func TestFullDiskStopsStore(t *testing.T) {
	p, fatal := openFilling(t, errorfs.OpCreate, ".sst")
	if err := p.Flush(); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("Flush: got error %v, want ENOSPC", err)
	}
	if err := <-fatal; !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("OnFatal: got error %v, want ENOSPC", err)
	}
	wantEnded(t, p)
}

// TestFailedWALRotationStopsStore: the store stops if the next WAL file cannot be created, or the previous one cannot
// be closed. Pebble alone would panic.
func TestFailedWALRotationStopsStore(t *testing.T) {
	for name, kind := range map[string]errorfs.OpKind{"begin": errorfs.OpCreate, "write": errorfs.OpFileWrite} {
		t.Run(name, func(t *testing.T) {
			p, fatal := openFilling(t, kind, ".log")
			if err := p.Flush(); !errors.Is(err, syscall.ENOSPC) {
				t.Errorf("Flush: got error %v, want ENOSPC", err)
			}
			if err := <-fatal; !errors.Is(err, syscall.ENOSPC) || !strings.Contains(err.Error(), "the disk is full") {
				t.Errorf("OnFatal: got error %v, want ENOSPC", err)
			}
			wantEnded(t, p)
		})
	}
}

// failingOps returns a file system on which the chosen operations fail with EIO while the toggle is on.
func failingOps(fs vfs.FS, chosen func(errorfs.Op) bool) (vfs.FS, *errorfs.Toggle) {
	toggle := &errorfs.Toggle{Injector: errorfs.InjectorFunc(func(op errorfs.Op) error {
		if chosen(op) {
			return syscall.EIO
		}
		return nil
	})}
	return errorfs.Wrap(fs, toggle), toggle
}

// Pebble panics if it cannot sync its directory after it has moved the marker of the manifest.
func TestFailedSyncOfMarkerStopsStore(t *testing.T) {
	var markerMoved atomic.Bool
	fs, failing := failingOps(vfs.NewMem(), func(op errorfs.Op) bool {
		if op.Kind == errorfs.OpCreate && strings.Contains(op.Path, "marker.manifest") {
			markerMoved.Store(true)
		}
		return op.Kind == errorfs.OpFileSync && markerMoved.Load() && !strings.Contains(op.Path, "marker")
	})
	failing.On()
	if _, _, err := openOn(fs); !errors.Is(err, syscall.EIO) {
		t.Errorf("got error %v, want EIO", err)
	}
}

// Pebble starts background work when it has flushed the WAL of the previous run. If Open then returned an error, it
// would free the caches that this work uses, and the work would panic.
func TestErrorAfterFlushInOpenDoesNotPanic(t *testing.T) {
	kinds := []errorfs.OpKind{errorfs.OpCreate, errorfs.OpFileWrite, errorfs.OpFileSync, errorfs.OpRename}
	for _, kind := range kinds {
		fs, failing := failingOps(vfs.NewMem(), func(op errorfs.Op) bool {
			return op.Kind == kind && strings.HasSuffix(op.Path, ".dbtmp")
		})
		p, _, err := openOn(fs)
		if err != nil {
			t.Fatal(err)
		}
		set(t, p, "a")
		if err := p.Close(); err != nil {
			t.Fatal(err)
		}
		failing.On()
		if _, _, err := openOn(fs); !errors.Is(err, syscall.EIO) {
			t.Errorf("operation %d: got error %v, want EIO", kind, err)
		}
		// The panic would come at any time, so check that Pebble has released nothing.
		failing.Off()
		if _, _, err := openOn(fs); err == nil {
			t.Errorf("operation %d: the store was unlocked although its background work may continue", kind)
		}
	}
}

// Pebble writes unsynced batches in the background, and panics in the commit that follows a failed write.
func TestFailedWALWriteStopsStore(t *testing.T) {
	p, fatal := openFilling(t, errorfs.OpFileWrite, ".log")
	go func() { // it may never return: see PebbleConfig.OnFatal
		for err := error(nil); err == nil; runtime.Gosched() {
			b := p.NewBatch()
			err = errors.Join(b.Set([]byte("a"), make([]byte, 1000)), b.CommitNoSync(), b.Close())
		}
	}()
	if err := <-fatal; !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("OnFatal: got error %v, want ENOSPC", err)
	}
}

// TestFirstErrorIsReported: OnFatal is called before other callers see that the engine has stopped, and their errors
// wrap the cause. So the operator always gets the first error.
func TestFirstErrorIsReported(t *testing.T) {
	full := errorfs.Toggle{Injector: errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpCreate {
			return syscall.ENOSPC
		}
		return nil
	})}
	var p *engine.Pebble
	during := make(chan error, 1)
	p, err := engine.OpenPebble(engine.PebbleConfig{
		Dir: "store",
		FS:  errorfs.Wrap(vfs.NewMem(), &full),
		OnFatal: func(error) {
			_, err := p.Get([]byte("a"))
			during <- err
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	set(t, p, "a")
	full.On()
	if err := p.Flush(); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("Flush returned %v, want ENOSPC", err)
	}
	if err := <-during; err != nil {
		t.Errorf("Get during OnFatal returned %v", err)
	}
	if _, err := p.Get([]byte("a")); !errors.Is(err, engine.ErrClosed) || !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("Get on the stopped engine returned %v, want ErrClosed caused by ENOSPC", err)
	}
}

// TestFailedSyncStopsStore: a batch whose sync failed is not reported as durable, and the store stops.
func TestFailedSyncStopsStore(t *testing.T) {
	fail := errorfs.Toggle{Injector: errorfs.InjectorFunc(func(op errorfs.Op) error {
		if (op.Kind == errorfs.OpFileSync || op.Kind == errorfs.OpFileSyncData) && strings.HasSuffix(op.Path, ".log") {
			return syscall.EIO
		}
		return nil
	})}
	p, fatal, err := openOn(errorfs.Wrap(vfs.NewMem(), &fail))
	if err != nil {
		t.Fatal(err)
	}
	fail.On()
	b := p.NewBatch()
	if err := b.Set([]byte("a"), nil); err != nil {
		t.Fatal(err)
	}
	wait, err := b.CommitSync()
	if err != nil {
		t.Fatal(err)
	}
	if err := wait(); !errors.Is(err, syscall.EIO) {
		t.Errorf("wait for the sync: got error %v, want EIO", err)
	}
	if err := <-fatal; !errors.Is(err, syscall.EIO) {
		t.Errorf("OnFatal: got error %v, want EIO", err)
	}
	wantEnded(t, p)
}

// TestOpenReturnsDiskErrors: a disk error while the store is opened makes OpenPebble fail, and does not block it.
func TestOpenReturnsDiskErrors(t *testing.T) {
	for name, kind := range map[string]errorfs.OpKind{
		"create": errorfs.OpCreate,
		"sync":   errorfs.OpFileSync,
		"rename": errorfs.OpRename,
		"write":  errorfs.OpFileWrite,
	} {
		t.Run(name, func(t *testing.T) {
			_, _, err := openOn(errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
				if op.Kind == kind && !strings.HasSuffix(op.Path, "LOCK") {
					return syscall.EIO
				}
				return nil
			})))
			if !errors.Is(err, syscall.EIO) {
				t.Errorf("OpenPebble: got error %v, want EIO", err)
			}
		})
	}
}

// TestStagedFilesDoNotBlockOpen: the disk is full as long as a snapshot's file from the previous run exists.
func TestStagedFilesDoNotBlockOpen(t *testing.T) {
	mem := vfs.NewMem()
	p, _, err := openOn(mem)
	if err != nil {
		t.Fatal(err)
	}
	set(t, p, "a")
	staged := filepath.Join(p.StagingDir(), "in", "table")
	f, err := p.CreateFile(staged)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(f.Close(), p.Close()); err != nil {
		t.Fatal(err)
	}
	p, _, err = openOn(errorfs.Wrap(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpFileWrite {
			if _, err := mem.Stat(staged); err == nil {
				return syscall.ENOSPC
			}
		}
		return nil
	})))
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	if _, err := p.Get([]byte("a")); err != nil {
		t.Error(err)
	}
}

// TestFailedOpenKeepsForeignFiles: a directory that is not a store may have a subdirectory named staging.
func TestFailedOpenKeepsForeignFiles(t *testing.T) {
	mem := vfs.NewMem()
	if err := mem.MkdirAll("other/staging", 0o755); err != nil {
		t.Fatal(err)
	}
	if _, err := engine.OpenPebble(engine.PebbleConfig{Dir: "other", FS: mem, MustExist: true}); err == nil {
		t.Fatal("OpenPebble without a store: got no error")
	}
	if _, err := mem.Stat("other/staging"); err != nil {
		t.Error(err)
	}
}

// TestCorruptTableStopsStore: a corrupt table causes a base.Corruption error for the reader and for OnFatal, and stops
// the store.
func TestCorruptTableStopsStore(t *testing.T) {
	mem := vfs.NewMem()
	p, _, err := openOn(mem)
	if err != nil {
		t.Fatal(err)
	}
	for i := range 100 {
		set(t, p, fmt.Sprintf("k%02d", i))
	}
	if err := errors.Join(p.Flush(), p.Close()); err != nil {
		t.Fatal(err)
	}
	damage(t, mem)
	p, fatal, err := openOn(mem)
	if err != nil {
		t.Fatal(err)
	}
	var found *base.Corruption
	if _, err := p.Get([]byte("k00")); !errors.As(err, &found) {
		t.Errorf("Get: got error %v, want *base.Corruption", err)
	}
	if err := <-fatal; !errors.As(err, &found) || !strings.Contains(found.Where, ".sst") {
		t.Errorf("OnFatal: got error %v, want *base.Corruption", err)
	}
	wantEnded(t, p)
}

// damage flips a byte in the first block of each table.
func damage(t *testing.T, disk vfs.FS) {
	names, err := disk.List("store")
	if err != nil {
		t.Fatal(err)
	}
	tables := 0
	for _, n := range names {
		if !strings.HasSuffix(n, ".sst") {
			continue
		}
		tables++
		f, err := disk.OpenReadWrite(filepath.Join("store", n), vfs.WriteCategoryUnspecified)
		if err != nil {
			t.Fatal(err)
		}
		var b [1]byte
		if _, err := f.ReadAt(b[:], 100); err != nil {
			t.Fatal(err)
		}
		b[0] ^= 0xFF
		if _, err := f.WriteAt(b[:], 100); err != nil {
			t.Fatal(err)
		}
		if err := f.Close(); err != nil {
			t.Fatal(err)
		}
	}
	if tables == 0 {
		t.Fatal("no table found")
	}
}

// TestNewerStoreIsRejected: opening a store of a newer version of Pebble names the cause.
func TestNewerStoreIsRejected(t *testing.T) {
	mem := vfs.NewMem()
	p, _, err := openOn(mem)
	if err != nil {
		t.Fatal(err)
	}
	if err := p.Close(); err != nil {
		t.Fatal(err)
	}
	names, err := mem.List("store")
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range names {
		if marker, ok := strings.CutPrefix(n, "marker.format-version."); ok {
			_, version, _ := strings.Cut(marker, ".")
			v, err := strconv.Atoi(version)
			if err != nil {
				t.Fatal(err)
			}
			newer := strings.TrimSuffix(n, version) + fmt.Sprintf("%03d", v+1)
			if err := mem.Rename(filepath.Join("store", n), filepath.Join("store", newer)); err != nil {
				t.Fatal(err)
			}
		}
	}
	if _, _, err := openOn(mem); err == nil || !strings.Contains(err.Error(), "newer version of cairn") {
		t.Errorf("OpenPebble: got error %v, want one about a newer version", err)
	}
}

func TestSecondOpenIsRejected(t *testing.T) {
	for name, disk := range map[string]vfs.FS{"disk": vfs.Default, "memory": vfs.NewMem()} {
		t.Run(name, func(t *testing.T) {
			cfg := engine.PebbleConfig{Dir: t.TempDir(), FS: disk}
			e, err := engine.OpenPebble(cfg)
			if err != nil {
				t.Fatal(err)
			}
			defer e.Close()
			if _, err := engine.OpenPebble(cfg); err == nil || !strings.Contains(err.Error(), "in use") {
				t.Errorf("second OpenPebble: got error %v, want one with \"in use\"", err)
			}
		})
	}
	_, _, err := openOn(errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpLock {
			return &fs.PathError{Op: "open", Path: op.Path, Err: syscall.EACCES}
		}
		return nil
	})))
	if !errors.Is(err, fs.ErrPermission) || strings.Contains(err.Error(), "in use") {
		t.Errorf("OpenPebble without permission: got error %v, want ErrPermission", err)
	}
}

func TestReadOnlyStoreRejectsWrites(t *testing.T) {
	mem := vfs.NewMem()
	cfg := engine.PebbleConfig{Dir: "store", FS: mem, ReadOnly: true}
	if _, err := engine.OpenPebble(cfg); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("OpenPebble without a store: got error %v, want ErrNotExist", err)
	}
	p, _, err := openOn(mem)
	if err != nil {
		t.Fatal(err)
	}
	set(t, p, "a")
	if err := p.Close(); err != nil {
		t.Fatal(err)
	}
	p, err = engine.OpenPebble(cfg)
	if err != nil {
		t.Fatal(err)
	}
	if got := strings.Count(content(t, p), "\n"); got != 1 {
		t.Errorf("got %d keys, want 1", got)
	}
	b := p.NewBatch()
	defer b.Close()
	if err := b.Set([]byte("b"), nil); err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(p.StagingDir(), "f")
	for what, call := range map[string]func() error{
		"commit": b.CommitNoSync, "flush": p.Flush,
		"ingest":  func() error { return p.Ingest(nil, engine.Span{Start: []byte("a"), End: []byte("b")}) },
		"create":  func() error { _, err := p.CreateFile(file); return err },
		"scratch": func() error { _, err := p.CreateScratch(file); return err },
		"remove":  func() error { return p.RemoveAll(file) },
	} {
		if err := call(); !errors.Is(err, pebble.ErrReadOnly) {
			t.Errorf("%s: got error %v, want ErrReadOnly", what, err)
		}
	}
	if err := p.Close(); err != nil {
		t.Error(err)
	}
}

// TestCloseFailsWithOpenIterators: a store is not closed while iterators or snapshots are open, because Pebble frees
// its memory on closing.
func TestCloseFailsWithOpenIterators(t *testing.T) {
	p, _, err := openOn(vfs.NewMem())
	if err != nil {
		t.Fatal(err)
	}
	set(t, p, "a")
	s := p.NewSnapshot()
	it, err := s.NewIter(engine.IterOptions{Lower: []byte{0}, Upper: []byte{0xFF}})
	if err != nil {
		t.Fatal(err)
	}
	if err := p.Close(); err == nil || !strings.Contains(err.Error(), "2 iterators or snapshots are still open") {
		t.Errorf("Close: got error %v, want one about open iterators", err)
	}
	if !it.First() {
		t.Error("the iterator ended although the store is still open")
	}
	if _, err := s.Get([]byte("a")); !errors.Is(err, engine.ErrClosed) {
		t.Errorf("Get from a snapshot during Close: got error %v, want ErrClosed", err)
	}
	if err := errors.Join(it.Close(), s.Close(), p.Close(), p.Close()); err != nil {
		t.Error(err)
	}
}

// TestCloseDuringReads: concurrent reads return a result or ErrClosed.
func TestCloseDuringReads(t *testing.T) {
	p, _, err := openOn(vfs.NewMem())
	if err != nil {
		t.Fatal(err)
	}
	set(t, p, "a")
	const readers = 4
	begun, done := make(chan struct{}, readers), make(chan error, readers)
	for range readers {
		go func() {
			for i := 0; ; i++ {
				if i == 100 {
					begun <- struct{}{}
				}
				if _, err := p.Get([]byte("a")); err != nil {
					done <- err
					return
				}
			}
		}()
	}
	for range readers {
		<-begun
	}
	if err := p.Close(); err != nil {
		t.Error(err)
	}
	for range readers {
		if err := <-done; !errors.Is(err, engine.ErrClosed) {
			t.Error(err)
		}
	}
}

func TestConfigReportsAllErrors(t *testing.T) {
	c := engine.PebbleConfig{CacheBytes: -1}
	c.EnsureDefaults()
	if err := c.Validate(); err == nil || strings.Count(err.Error(), "\n") != 1 {
		t.Errorf("Validate: got error %v, want two problems", err)
	}
}
