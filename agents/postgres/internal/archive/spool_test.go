package archive

import (
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local/localtest"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
)

const spooledSegment = "000000010000000000000002"

func writeSegment(t *testing.T, dir string, systemID uint64) {
	const size = 0x100
	segment := make([]byte, size)
	binary.NativeEndian.PutUint64(segment[8:], 2*size) // its address
	binary.NativeEndian.PutUint64(segment[24:], systemID)
	binary.NativeEndian.PutUint32(segment[32:], size)
	err := errors.Join(os.MkdirAll(dir, 0o700), os.WriteFile(filepath.Join(dir, spooledSegment), segment, 0o600))
	if err != nil {
		t.Fatal(err)
	}
}

// A group was dropped while its repository was down, and was then created again.
func TestSegmentOfDroppedGroupMakesRoomAndIsKept(t *testing.T) {
	in := localtest.New(t, durable.State{Phase: durable.Whole, SystemID: 2})
	k := NewKeeper(in)
	writeSegment(t, k.spoolDir(), 1)
	writeSegment(t, in.Server().Path("pg_wal"), 2)
	wantText(t, k.Spool(spooledSegment, false /* move */), "<nil>")
	wantText(t, wal.CheckSegment(filepath.Join(k.spoolDir(), spooledSegment), 2), "<nil>")
	kept, err := in.Data().ListKept(t.Context())
	if err != nil || len(kept) != 1 {
		t.Fatalf("got the kept data %v and the error %v, want one entry", kept, err)
	}
	wantText(t, wal.CheckSegment(filepath.Join(kept[0].Location, spooledSegment), 1), "<nil>")
}

func TestSegmentOfDroppedGroupIsNotArchivedForNextGroup(t *testing.T) {
	for want, st := range []durable.State{{Phase: durable.Empty, Epoch: 1}, {}} {
		k := NewKeeper(localtest.New(t, st))
		writeSegment(t, k.spoolDir(), 1)
		if paths, _ := k.readSpool(); len(paths) != want {
			t.Errorf("in the state %+v: got %v, want %d segments", st, paths, want)
		}
	}
}
