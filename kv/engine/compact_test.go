package engine_test

import (
	"errors"
	"fmt"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// TestCompactReclaimsSpace: after a compaction, deleted data uses no disk space.
func TestCompactReclaimsSpace(t *testing.T) {
	e := openPebble(t)
	defer e.Close()
	span := keys.KeyspaceSpan(5)
	const pairs = 2000
	for _, drop := range []bool{false, true} {
		b := e.NewBatch()
		for i := range pairs {
			k := keys.Data(nil, 5, fmt.Appendf(nil, "k%06d", i*7919%pairs), 1)
			v := make([]byte, 500)
			for j := range v {
				v[j] = byte(i * (j + 3) * 2654435761 >> 13) // hardly compressible
			}
			var err error
			if drop {
				err = b.Delete(k)
			} else {
				err = b.Set(k, v)
			}
			if err != nil {
				t.Fatal(err)
			}
		}
		if err := errors.Join(b.CommitNoSync(), b.Close(), e.Flush()); err != nil {
			t.Fatal(err)
		}
		if live := e.Metrics().LiveBytes; !drop && live < pairs*100 {
			t.Errorf("LiveBytes: got %d, want at least the size of the data", live)
		}
	}
	before, err := e.Size(span)
	if err != nil {
		t.Fatal(err)
	}
	if err := e.Compact(t.Context(), span); err != nil {
		t.Fatal(err)
	}
	after, err := e.Size(span)
	if err != nil {
		t.Fatal(err)
	}
	if after != 0 {
		t.Errorf("Size after a compaction of deleted data: got %[2]d, want 0 (before: %[1]d)", before, after)
	}
	if live := e.Metrics().LiveBytes; live > pairs*10 {
		t.Errorf("LiveBytes without data: got %d", live)
	}
}

// TestDiskErrorStopsCompaction: a disk error ends the compaction and stops the store.
func TestDiskErrorStopsCompaction(t *testing.T) {
	p, fatal := openFilling(t, errorfs.OpCreate, ".sst")
	if err := p.Compact(t.Context(), engine.Span{
		Start: []byte("a"),
		End:   []byte("b"),
	}); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("Compact: got error %v, want ENOSPC", err)
	}
	if err := <-fatal; !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("OnFatal: got error %v, want ENOSPC", err)
	}
	wantEnded(t, p)
}
