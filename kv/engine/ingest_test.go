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

// logCounter counts the WAL files that are created.
type logCounter struct {
	vfs.FS
	begun atomic.Int64
	news  chan struct{} // if set, receives a value for each WAL file
}

func (c *logCounter) Create(name string, cat vfs.DiskWriteCategory) (vfs.File, error) {
	c.count(name)
	return c.FS.Create(name, cat)
}

func (c *logCounter) ReuseForWrite(old, name string, cat vfs.DiskWriteCategory) (vfs.File, error) {
	c.count(name)
	return c.FS.ReuseForWrite(old, name, cat)
}

func (c *logCounter) count(name string) {
	if strings.HasSuffix(name, ".log") {
		c.begun.Add(1)
		if c.news != nil {
			c.news <- struct{}{}
		}
	}
}

// TestIngestAfterFlushCreatesNoWAL: ingesting over keys in the memtable creates new WAL files, and delays all commits.
// If the keys are flushed before, it does not. So node/store flushes before it ingests a snapshot.
func TestIngestAfterFlushCreatesNoWAL(t *testing.T) {
	disk := &logCounter{FS: vfs.NewMem()}
	p, _, err := openOn(disk)
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	for _, flushed := range []bool{false, true} {
		set(t, p, "b")
		if flushed {
			if err := p.Flush(); err != nil {
				t.Fatal(err)
			}
		}
		set(t, p, "z") // a key outside of the span
		path := filepath.Join(p.StagingDir(), "table")
		f, err := p.CreateFile(path)
		if err != nil {
			t.Fatal(err)
		}
		tw, err := p.NewTable(f, 0)
		if err != nil {
			t.Fatal(err)
		}
		err = errors.Join(tw.DeleteRange([]byte("a"), []byte("c")), tw.Set([]byte("a"), []byte("new")), tw.Close())
		if err != nil {
			t.Fatal(err)
		}
		before := disk.begun.Load()
		if err := p.Ingest([]string{path}, engine.Span{Start: []byte("a"), End: []byte("c")}); err != nil {
			t.Fatal(err)
		}
		if n := disk.begun.Load() - before; (n == 0) != flushed {
			t.Errorf("flushed %v: Ingest created %d WAL files", flushed, n)
		}
		if v, err := p.Get([]byte("a")); err != nil || string(v) != "new" {
			t.Errorf("flushed %v: got value %q, error %v; want \"new\"", flushed, v, err)
		}
		if _, err := p.Get([]byte("b")); !errors.Is(err, engine.ErrNotFound) {
			t.Errorf("flushed %v: Get of a deleted key: got error %v, want ErrNotFound", flushed, err)
		}
	}
}
