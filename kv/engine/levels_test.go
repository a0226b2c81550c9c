package engine

import (
	"errors"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// A compaction out of level 0 rewrites the next level, so the bytes written depend on how many flushes share one.
func TestThreeFlushesStartNoCompaction(t *testing.T) {
	p, err := OpenPebble(PebbleConfig{Dir: "store", FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	for range 3 {
		b := p.NewBatch()
		if err := errors.Join(b.Set([]byte("key"), nil), b.CommitNoSync(), b.Close(), p.Flush()); err != nil {
			t.Fatal(err)
		}
	}
	if m := p.db.Metrics().Compact; m.Count+m.NumInProgress != 0 {
		t.Errorf("got %d finished and %d running compactions, want none", m.Count, m.NumInProgress)
	}
}
