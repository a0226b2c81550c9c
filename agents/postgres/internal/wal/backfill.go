package wal

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Backfill
//
// A clone has no WAL from before its start, but the copy of an idle logical slot needs that WAL. So the standby fetches
// the segments from its primary. They wait in a subdirectory until the server is stopped to receive the slot, because
// until then each restartpoint would remove them.

const backfillDir = "cairn_backfill"

// ChunkReader returns some bytes of another server's segment, from an offset on. It returns none to pause the transfer.
type ChunkReader func(name string, offset int64) ([]byte, error)

// Lacking returns the names of the segments that pg_wal lacks, from the one that contains the LSN from up to the last
// one that ends before the LSN to.
func (d Dir) Lacking(b Branch, from, to uint64) (names []string) {
	for lsn := b.RoundDown(from); lsn < b.RoundDown(to); lsn += b.SegmentBytes {
		if !d.HasSegment(b.Segment(lsn)) {
			names = append(names, b.Segment(lsn))
		}
	}
	return names
}

// BackfillBytesLeft returns how much Backfill has yet to fetch of some segments.
func (d Dir) BackfillBytesLeft(b Branch, names []string) (left uint64) {
	for _, name := range names {
		left += b.SegmentBytes
		if info, err := os.Stat(d.server.Path("pg_wal", backfillDir, name)); err == nil {
			left -= min(uint64(info.Size()), b.SegmentBytes)
		}
	}
	return left
}

// Backfill continues to fetch segments, and reports whether all are complete.
func (d Dir) Backfill(b Branch, names []string, read ChunkReader) (complete bool, _ error) {
	for _, name := range names {
		if complete, err := d.backfillSegment(b, name, read); !complete || err != nil {
			return false, err
		}
	}
	return true, nil
}

// InstallBackfill moves complete segments into the pg_wal of a stopped server. It marks them as archived, like all
// segments that a standby has received.
func (d Dir) InstallBackfill(names []string) error {
	for _, name := range names {
		path := d.server.Path("pg_wal", backfillDir, name)
		if err := CheckSegment(path, d.server.SystemID()); err != nil {
			return errors.Join(err, disk.RemoveFile(path))
		}
		if _, err := disk.WriteFile(d.StatusFile(name, DoneSuffix), ""); err != nil {
			return err
		}
		if err := os.Rename(path, d.server.Path("pg_wal", name)); err != nil {
			return err
		}
	}
	return disk.SyncDir(d.server.Path("pg_wal"))
}

// DiscardBackfill deletes the segments that were fetched, but not installed.
func (d Dir) DiscardBackfill() error {
	entries, err := os.ReadDir(d.server.Path("pg_wal", backfillDir))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	for _, e := range entries {
		err = errors.Join(err, disk.RemoveFile(d.server.Path("pg_wal", backfillDir, e.Name())))
	}
	return err
}

// backfillSegment appends to an unfinished file. Each chunk is synced, so that the length of the file proves its
// content after a crash.
func (d Dir) backfillSegment(b Branch, name string, read ChunkReader) (complete bool, _ error) {
	path := d.server.Path("pg_wal", backfillDir, name)
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return false, err
	}
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_APPEND|os.O_SYNC, 0o600)
	if err != nil {
		return false, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return false, err
	}
	for size := info.Size(); size < int64(b.SegmentBytes); {
		chunk, err := read(name, size)
		if len(chunk) == 0 || err != nil {
			return false, err
		}
		if _, err := f.Write(chunk); err != nil {
			return false, err
		}
		size += int64(len(chunk))
	}
	return true, nil
}
