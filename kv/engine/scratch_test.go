package engine_test

import (
	"errors"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/cairndb/cairn/kv/engine"
)

// stagedDisk counts the syncs of files in the staging directory.
type stagedDisk struct {
	vfs.FS
	asked atomic.Int64
}

func (d *stagedDisk) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := d.FS.Create(name, c)
	if err == nil && strings.Contains(name, "staging") {
		f = &stagedDiskFile{f, d}
	}
	return f, err
}

type stagedDiskFile struct {
	vfs.File
	owner *stagedDisk
}

func (f *stagedDiskFile) Sync() error     { f.owner.asked.Add(1); return f.File.Sync() }
func (f *stagedDiskFile) SyncData() error { f.owner.asked.Add(1); return f.File.SyncData() }
func (f *stagedDiskFile) SyncTo(n int64) (bool, error) {
	f.owner.asked.Add(1)
	return f.File.SyncTo(n)
}

// TestScratchFilesAreNotSynced: a scratch file is never synced, and can be read again. A file for an ingestion is
// synced while it is written.
func TestScratchFilesAreNotSynced(t *testing.T) {
	disk := &stagedDisk{FS: vfs.NewMem()}
	p, _, err := openOn(disk)
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	write := func(name string, create func(string) (engine.File, error)) (asked int64) {
		before := disk.asked.Load()
		path := filepath.Join(p.StagingDir(), name)
		f, err := create(path)
		if err != nil {
			t.Fatal(err)
		}
		tw, err := p.NewTable(f, 0)
		if err != nil {
			t.Fatal(err)
		}
		value := make([]byte, 64<<10)
		for i := range 3 * engine.WriteBackBytes / len(value) {
			for at := range value {
				value[at] = byte(at * at * (i + 1)) // hardly compressible
			}
			err = errors.Join(err, tw.Set([]byte{byte('a' + i)}, value))
		}
		if err := errors.Join(err, tw.Close()); err != nil {
			t.Fatal(err)
		}
		asked = disk.asked.Load() - before
		back, err := p.OpenFile(path)
		if err != nil {
			t.Fatal(err)
		}
		defer back.Close()
		if n, err := back.Size(); err != nil || n == 0 {
			t.Errorf("%s: got size %d, error %v", name, n, err)
		}
		return asked
	}
	if n := write("scratch", p.CreateScratch); n != 0 {
		t.Errorf("got %d syncs of a scratch file, want 0", n)
	}
	if n := write("kept", p.CreateFile); n == 0 {
		t.Error("got no sync of a file for an ingestion")
	}
}
