package engine

import (
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
)

// The goroutine that meets a fatal error blocks, and may hold a lock that Pebble's Close needs.
func TestCloseReturnsAfterFatalErrorDuringClose(t *testing.T) {
	var closing atomic.Pointer[Pebble]
	errDisk := errors.New("the disk fails")
	fs := errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(errorfs.Op) error {
		if p := closing.Load(); p != nil {
			p.failAndBlock(errDisk)
		}
		return nil
	}))
	p, err := OpenPebble(PebbleConfig{Dir: "store", FS: fs, OnFatal: func(error) {}})
	if err != nil {
		t.Fatal(err)
	}
	closing.Store(p)
	closed := make(chan error)
	go func() { closed <- p.Close() }()
	select {
	case err := <-closed:
		if !errors.Is(err, errDisk) {
			t.Errorf("got %v, want the fatal error", err)
		}
	case <-time.After(20 * time.Second):
		t.Fatal("Close has not returned")
	}
}
