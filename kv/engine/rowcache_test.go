package engine_test

import (
	"errors"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// TestPebbleAndMemAreEquivalent covers each kind of write. Here, readers fill the cache while a write commits.
func TestRowCacheFollowsConcurrentWrites(t *testing.T) {
	p, err := engine.OpenPebble(engine.PebbleConfig{Dir: "store", FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	const last = 50_000
	prefix := keys.DataPrefix(nil, base.KeyspaceDefault, []byte("k"))
	var committed atomic.Int64
	read := func() {
		want := base.Revision(committed.Load())
		key, _, err := p.Newest(prefix)
		if got, _ := keys.DataRevision(key); err != nil || got < want {
			t.Errorf("got revision %d and error %v, want at least %d", got, err, want)
		}
	}
	var reader sync.WaitGroup
	reader.Go(func() {
		for committed.Load() < last && !t.Failed() {
			read()
			runtime.Gosched()
		}
	})
	for rev := base.Revision(1); rev <= last && !t.Failed(); rev++ {
		b, key := p.NewBatch(), keys.Data(nil, base.KeyspaceDefault, []byte("k"), rev)
		if err := errors.Join(b.Set(key, nil), b.CommitNoSync(), b.Close()); err != nil {
			t.Error(err)
		}
		committed.Store(int64(rev))
		read()
	}
	reader.Wait()
	p.AwaitRows()
	if got := testing.AllocsPerRun(1000, read); got > 0 {
		t.Errorf("a repeated read has %v allocations, want none, because it needs no iterator", got)
	}
}
