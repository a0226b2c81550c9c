package engine_test

import (
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/cairndb/cairn/kv/engine"
)

// stuckTables blocks writes to tables once stuck is set, like a busy disk.
type stuckTables struct {
	vfs.FS
	stuck atomic.Bool
	met   chan struct{}
	free  chan struct{}
}

func (s *stuckTables) Create(name string, cat vfs.DiskWriteCategory) (vfs.File, error) {
	if s.stuck.Load() && strings.HasSuffix(name, ".sst") && !strings.Contains(name, "staging") {
		select {
		case s.met <- struct{}{}:
		default:
		}
		<-s.free
	}
	return s.FS.Create(name, cat)
}

// TestCommitsDoNotWaitForFlushes: commits do not wait while a memtable is being flushed and two further ones are
// created, as for snapshots that are received at the same time.
func TestCommitsDoNotWaitForFlushes(t *testing.T) {
	disk := &stuckTables{FS: vfs.NewMem(), met: make(chan struct{}, 1), free: make(chan struct{})}
	logs := &logCounter{FS: disk}
	p, err := engine.OpenPebble(engine.PebbleConfig{Dir: "store", FS: logs})
	if err != nil {
		t.Fatal(err)
	}
	for i := range 40_000 { // memtables start small and grow
		set(t, p, fmt.Sprint("a", i))
	}
	if err := p.Flush(); err != nil {
		t.Fatal(err)
	}
	await := func(what string, done <-chan struct{}) {
		t.Helper()
		select {
		case <-done:
		case <-time.After(20 * time.Second):
			t.Fatalf("%s waits for a memtable that is being flushed", what)
		}
	}
	release := sync.OnceFunc(func() { close(disk.free) })
	defer release()
	disk.stuck.Store(true)
	set(t, p, "b")
	flushed := make(chan error, 1+engine.SnapshotsInFlight)
	logs.news = make(chan struct{}, 8) // more than the test creates
	go func() { flushed <- p.Flush() }()
	<-disk.met
	<-logs.news
	for range engine.SnapshotsInFlight {
		set(t, p, "c")
		go func() { flushed <- p.Flush() }()
		await("a flush", logs.news)
		put := make(chan struct{})
		go func() {
			set(t, p, "d")
			close(put)
		}()
		await("a commit", put)
	}
	release()
	for range cap(flushed) {
		if err := <-flushed; err != nil {
			t.Error(err)
		}
	}
	if err := p.Close(); err != nil {
		t.Error(err)
	}
}
