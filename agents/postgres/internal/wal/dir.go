// Package wal reads and changes the directory pg_wal of a server: its segments, the histories of its timelines, and
// the record of what has been archived.
package wal

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Dir is the directory pg_wal of a server. Its methods need no session.
type Dir struct{ server server.Server }

// Space describes the disk of a standby's pg_wal, in bytes.
type Space struct {
	Size, Free uint64
	Replayed   uint64 // WAL that the standby still has, and has replayed
}

// Of returns the WAL of a server.
func Of(s server.Server) Dir { return Dir{s} }

// Files returns the paths of the files in pg_wal that match a pattern, in order.
func (d Dir) Files(pattern string) (paths []string) {
	entries, _ := os.ReadDir(d.server.Path("pg_wal")) // the server reports a missing directory
	for _, e := range entries {
		if ok, _ := filepath.Match(pattern, e.Name()); ok {
			paths = append(paths, d.server.Path("pg_wal", e.Name()))
		}
	}
	return paths
}

// Cut removes all WAL after end from a stopped server, which would otherwise replay it as a standby.
func (d Dir) Cut(end shard.Position) error {
	var unwanted []string
	for _, path := range d.Files("*.history") {
		if filepath.Base(path) > HistoryName(end.Epoch) {
			unwanted = append(unwanted, path)
		}
	}
	var last string // the segment that contains end; it has the name of a later timeline if that begins in it
	var keep uint64
	for _, path := range d.Files(strings.Repeat("[0-9A-F]", 24)) {
		start, used, err := ReadSegmentStart(path)
		info, statErr := os.Stat(path)
		if err := errors.Join(err, statErr); err != nil {
			return err
		}
		if used && start.Offset < end.Offset && end.Offset <= start.Offset+uint64(info.Size()) {
			last, keep = path, end.Offset-start.Offset
		}
		if !used || start.Offset >= end.Offset || start.Epoch > end.Epoch {
			unwanted = append(unwanted, path)
		}
	}
	if last == "" {
		return fmt.Errorf("%s has no segment for %s", d.server.Path("pg_wal"), FormatLSN(end.Offset))
	}
	segment, err := os.ReadFile(last)
	if err != nil {
		return err
	}
	clear(segment[keep:])
	doneFile := func(name string) string { return d.server.Path("pg_wal", "archive_status", name+".done") }
	for _, path := range unwanted {
		done := doneFile(filepath.Base(path))
		if err := errors.Join(disk.RemoveFile(path), disk.RemoveFile(done)); err != nil {
			return err
		}
	}
	// The shortened segment must never be archived. The next timeline starts with a copy of it.
	name := fmt.Sprintf("%08X%s", uint64(end.Epoch), filepath.Base(last)[8:])
	if _, err := disk.WriteFile(doneFile(name), ""); err != nil {
		return err
	}
	_, err = disk.WriteFile(d.server.Path("pg_wal", name), string(segment))
	return errors.Join(err, disk.SyncDir(d.server.Path("pg_wal")))
}

// Measure returns the space of a standby that has replayed up to an LSN, and the start of its oldest segment.
func (d Dir) Measure(replayed uint64) (_ Space, oldest uint64, _ error) {
	oldest = replayed
	for _, path := range d.Files(SegmentPattern) {
		start, used, err := ReadSegmentStart(path)
		if err != nil {
			return Space{}, 0, fmt.Errorf("read segment %s: %w", filepath.Base(path), err)
		} else if used {
			oldest = min(oldest, start.Offset)
			break
		}
	}
	var volume syscall.Statfs_t
	err := syscall.Statfs(d.server.Path("pg_wal"), &volume)
	block := uint64(volume.Bsize)
	return Space{Size: volume.Blocks * block, Free: volume.Bavail * block, Replayed: replayed - oldest}, oldest, err
}
