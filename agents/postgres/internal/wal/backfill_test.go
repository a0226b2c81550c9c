package wal

import (
	"bytes"
	"errors"
	"io"
	"os"
	"slices"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// newStandby returns the WAL of a standby that has only segment 14, and the recorded segments of its primary.
func newStandby(t *testing.T) (Dir, map[string][]byte) {
	s, primary := server.Server{Data: t.TempDir()}, map[string][]byte{}
	err := errors.Join(os.MkdirAll(s.Path("pg_wal", "archive_status"), 0o700), os.Mkdir(s.Path("global"), 0o700))
	for lsn := uint64(0x1200000); lsn < 0x1600000; lsn += recordedBranch.SegmentBytes {
		name := recordedBranch.Segment(lsn)
		err = errors.Join(err, readRecorded(name, func(r io.Reader) (err error) {
			primary[name], err = io.ReadAll(r)
			return err
		}))
	}
	own := recordedBranch.Segment(0x1400000)
	systemID := primary[own][24:32]
	err = errors.Join(err, os.WriteFile(s.Path("pg_wal", own), primary[own], 0o600),
		os.WriteFile(s.Path("global", "pg_control"), systemID, 0o600))
	if err != nil {
		t.Fatal(err)
	}
	return Of(s), primary
}

func TestBackfillResumesAndInstallsArchivedSegments(t *testing.T) {
	d, primary := newStandby(t)
	b := recordedBranch
	names := d.Lacking(b, 0x1200100, 0x1500100)
	if want := []string{b.Segment(0x1200000), b.Segment(0x1300000)}; !slices.Equal(names, want) {
		t.Fatalf("got %v, want %v", names, want)
	}
	const chunkBytes = 1 << 19
	for chunksLeft := 3; chunksLeft >= 0; chunksLeft-- {
		isPaused := false
		complete, err := d.Backfill(b, names, func(name string, offset int64) ([]byte, error) {
			if isPaused {
				return nil, nil
			}
			isPaused = true
			return primary[name][offset : offset+chunkBytes], nil
		})
		left := d.BackfillBytesLeft(b, names)
		if err != nil || complete != (chunksLeft == 0) || left != uint64(chunksLeft*chunkBytes) {
			t.Fatalf("got %t, %d bytes left and the error %v, want %d chunks left", complete, left, err, chunksLeft)
		}
	}
	if err := d.InstallBackfill(names); err != nil {
		t.Fatal(err)
	}
	for _, name := range names {
		got, err := os.ReadFile(d.server.Path("pg_wal", name))
		if !bytes.Equal(got, primary[name]) || !disk.Exists(d.StatusFile(name, DoneSuffix)) {
			t.Errorf("%s differs from the primary's segment, or is not marked as archived: %v", name, err)
		}
	}
}

func TestBackfillInstallsNoOtherSegment(t *testing.T) {
	d, primary := newStandby(t)
	b := recordedBranch
	names := d.Lacking(b, 0x1200000, 0x1400000)
	_, err := d.Backfill(b, names, func(string, int64) ([]byte, error) { return primary[b.Segment(0x1500000)], nil })
	if err != nil {
		t.Fatal(err)
	}
	if err := d.InstallBackfill(names); !errors.Is(err, ErrDamagedSegment) || len(d.Files(SegmentPattern)) != 1 {
		t.Errorf("got %v and the segments %v, want a refusal", err, d.Files(SegmentPattern))
	}
	if left := d.BackfillBytesLeft(b, names); left != b.SegmentBytes {
		t.Errorf("got %d bytes left, want the refused segment to be fetched again", left)
	}
	if err := d.DiscardBackfill(); err != nil || d.BackfillBytesLeft(b, names) != 2*b.SegmentBytes {
		t.Errorf("the fetched segments were not discarded: %v", err)
	}
}
