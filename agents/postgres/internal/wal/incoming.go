package wal

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Incoming WAL
//
// pg_receivewal writes to a directory below pg_wal, and gives the current segment the suffix partialSuffix. The agent
// links each file into pg_wal under its final name. With restore_command instead, neither the server nor pg_waldump
// would see the current segment. The server takes a record that is only partly written for the end of the WAL, and
// reads it again later.

// The names of the files of pg_receivewal.
const (
	IncomingDir   = "cairn_incoming"
	partialSuffix = ".partial"
)

// ResetIncoming makes the next pg_receivewal start at the segment whose WAL ends at a position. That program writes a
// partial segment again from its start, in place and with the same bytes.
func (d Dir) ResetIncoming(end shard.Position) error {
	size, err := d.segmentBytes()
	if err != nil {
		return err
	}
	dir, last := d.server.Path("pg_wal", IncomingDir), end.Offset-1
	err = errors.Join(d.RemoveIncoming(), os.Mkdir(dir, 0o700), disk.SyncDir(d.server.Path("pg_wal")))
	if err != nil {
		return err
	}
	name := fmt.Sprintf("%08X%08X%08X", uint64(end.Epoch), last>>32, uint32(last)/uint32(size))
	partial := filepath.Join(dir, name+partialSuffix)
	if !disk.Exists(d.server.Path("pg_wal", name)) {
		return os.WriteFile(partial, nil, 0o600)
	}
	return os.Link(d.server.Path("pg_wal", name), partial)
}

// RemoveIncoming deletes the directory of pg_receivewal. The files that LinkIncoming has shown to the server remain.
func (d Dir) RemoveIncoming() error {
	dir := d.server.Path("pg_wal", IncomingDir)
	entries, _ := os.ReadDir(dir) // if it exists, and cannot be read, it cannot be removed either
	for _, e := range entries {
		if err := disk.RemoveFile(filepath.Join(dir, e.Name())); err != nil {
			return err
		}
	}
	return disk.RemoveFile(dir)
}

// LinkIncoming shows the server the files that pg_receivewal has created. It may run beside that program. It links
// the files in order, so that the server's WAL never has a gap.
func (d Dir) LinkIncoming() error {
	entries, err := os.ReadDir(d.server.Path("pg_wal", IncomingDir))
	for i := 0; i < len(entries) && err == nil; i++ {
		err = d.linkIncomingFile(entries[i].Name())
		// pg_receivewal has finished with a segment when it has created a later one.
		if err == nil && i < len(entries)-1 && !strings.Contains(entries[i].Name(), ".history") {
			err = disk.RemoveFile(d.server.Path("pg_wal", IncomingDir, entries[i].Name()))
		}
	}
	if errors.Is(err, fs.ErrNotExist) { // the next call finds a file that was just renamed
		return nil
	}
	return err
}

func (d Dir) linkIncomingFile(name string) error {
	from := d.server.Path("pg_wal", IncomingDir, name)
	final, isPartial := strings.CutSuffix(name, partialSuffix)
	info, err := os.Stat(from)
	if err != nil || filepath.Ext(name) == ".tmp" {
		return err
	}
	to := d.server.Path("pg_wal", final)
	if present, err := os.Stat(to); err == nil && os.SameFile(info, present) {
		return nil
	}
	if size, err := d.segmentBytes(); err != nil || isPartial && info.Size() != size { // it is still being created
		return err
	}
	// pg_receivewal skips unused timelines, but the server stops searching at the first missing history.
	var timeline shard.Epoch
	if _, err := fmt.Sscanf(name, "%8X.history", &timeline); err == nil {
		if err := d.writePlaceholders(max(1, d.NewestHistory()), timeline); err != nil {
			return err
		}
	}
	link := d.server.Path("pg_wal", IncomingDir+".tmp") // only a rename can replace a recycled segment
	if err := errors.Join(disk.RemoveFile(link), os.Link(from, link)); err != nil {
		return err
	}
	return errors.Join(os.Rename(link, to), disk.SyncDir(d.server.Path("pg_wal")))
}

// ReceivedEnd returns the end of a delayed server's WAL, while pg_receivewal does not run.
func (d Dir) ReceivedEnd(ctx context.Context) (End, error) {
	if err := d.LinkIncoming(); err != nil {
		return End{}, err
	}
	return d.ReadEnd(ctx)
}
