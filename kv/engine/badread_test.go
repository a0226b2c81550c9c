package engine_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
)

// badReadFS spoils one read of the real disk. It spares the content of tables, which background work reads at any time.
type badReadFS struct {
	vfs.FS
	wrongBit bool         // the read returns a wrong bit instead of an error
	left     atomic.Int64 // the number of reads up to and including the bad one
	frozen   atomic.Bool  // all operations block, as if the process had ended
	spoiled  string       // describes the bad read, once it has happened
}

func newBadReadFS(read int64, wrongBit bool) *badReadFS {
	b := &badReadFS{wrongBit: wrongBit}
	b.left.Store(read)
	b.FS = errorfs.Wrap(vfs.Default, errorfs.InjectorFunc(b.inject))
	return b
}

func (b *badReadFS) inject(op errorfs.Op) error {
	if b.frozen.Load() {
		select {}
	}
	isOfTable := strings.HasSuffix(op.Path, ".sst") && op.Kind != errorfs.OpStat
	isRead := op.Kind.ReadOrWrite() == errorfs.OpIsRead && op.Kind != errorfs.OpGetDiskUsage
	if b.wrongBit || !isRead || isOfTable || b.left.Add(-1) != 0 {
		return nil
	}
	b.spoiled = fmt.Sprintf("error in operation %d on %s", op.Kind, filepath.Base(op.Path))
	return syscall.EIO
}

func (b *badReadFS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := b.FS.Open(name, opts...)
	if err != nil || !b.wrongBit || strings.HasSuffix(name, ".sst") {
		return f, err
	}
	return &badReadFile{File: f, fs: b, name: filepath.Base(name)}, nil
}

type badReadFile struct {
	vfs.File
	fs   *badReadFS
	name string
}

func (f *badReadFile) Read(p []byte) (int, error) {
	n, err := f.File.Read(p)
	f.spoil(p[:n])
	return n, err
}

func (f *badReadFile) ReadAt(p []byte, offset int64) (int, error) {
	n, err := f.File.ReadAt(p, offset)
	f.spoil(p[:n])
	return n, err
}

func (f *badReadFile) spoil(p []byte) {
	if len(p) > 0 && f.fs.left.Add(-1) == 0 {
		p[len(p)/2] ^= 1
		f.fs.spoiled = "wrong bit in " + f.name
	}
}

// copyStore copies the files of a store, except for one that is being deleted.
func copyStore(t *testing.T, from string) string {
	t.Helper()
	to := t.TempDir()
	entries, err := os.ReadDir(from)
	check(t, err)
	for _, e := range entries {
		if data, err := os.ReadFile(filepath.Join(from, e.Name())); !e.IsDir() && !errors.Is(err, fs.ErrNotExist) {
			check(t, errors.Join(err, os.WriteFile(filepath.Join(to, e.Name()), data, 0o644)))
		}
	}
	return to
}

// forEachBadRead opens copies of a store, and spoils each read in turn in each way. It passes on what the open left.
func forEachBadRead(t *testing.T, store string, verify func(spoiled, dir string, openErr error)) {
	t.Helper()
	for _, wrongBit := range []bool{false, true} {
		for read := int64(1); ; read++ {
			dir, disk := copyStore(t, store), newBadReadFS(read, wrongBit)
			p, err := engine.OpenOnDisk(engine.PebbleConfig{Dir: dir, FS: disk, OnFatal: func(error) {}})
			wasSpoiled := disk.left.Swap(-1) <= 0
			if err == nil {
				check(t, p.Close())
			}
			disk.frozen.Store(true) // an engine that has stopped keeps its lock and its background work
			if !wasSpoiled && read == 1 {
				t.Fatal("no read was spoiled")
			} else if !wasSpoiled {
				break
			}
			verify(disk.spoiled, copyStore(t, dir), err)
		}
	}
}

// TestBadReadInOpenLosesNothing: after a read that fails or returns a wrong bit, the next start finds all synced data.
func TestBadReadInOpenLosesNothing(t *testing.T) {
	p, store, _ := usedStore(t)
	set(t, p, "only in the WAL")
	check(t, errors.Join(syncedWrite(p), p.Close()))
	verify := func(spoiled, dir string, _ error) {
		p, err := engine.OpenPebble(engine.PebbleConfig{Dir: dir, ReadOnly: true})
		if err != nil {
			t.Errorf("%s: the next open: %v", spoiled, err)
			return
		}
		for _, key := range []string{"key0 0", "key0 1", "key1 0", "key1 1", "only in the WAL"} {
			if _, err := p.Get([]byte(key)); err != nil {
				t.Errorf("%s: key %q: %v", spoiled, key, err)
			}
		}
		check(t, p.Close())
	}
	forEachBadRead(t, store, verify)
	check(t, os.Remove(filepath.Join(store, "SYNCED"))) // as after a loss of power
	forEachBadRead(t, store, func(spoiled, dir string, err error) { verify(spoiled+" without SYNCED", dir, err) })
}

// TestBadReadInOpenHidesNoDamage: a bad read does not disable the check of the manifest, for this start or the next.
func TestBadReadInOpenHidesNoDamage(t *testing.T) {
	p, store, _ := usedStore(t)
	check(t, p.Close())
	check(t, edit(func(b []byte) []byte { b[len(b)-1] ^= 1; return b })(newest(t, store, "MANIFEST-*")))
	forEachBadRead(t, store, func(spoiled, dir string, openErr error) {
		p, err := engine.OpenPebble(engine.PebbleConfig{Dir: dir, ReadOnly: true})
		if err == nil {
			check(t, p.Close())
		}
		if _, corrupt := errors.AsType[*base.Corruption](err); openErr == nil || !corrupt {
			t.Errorf("%s: got errors %v and then %v, want an error and then corruption", spoiled, openErr, err)
		}
	})
}
