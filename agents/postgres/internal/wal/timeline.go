package wal

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Timelines
//
// A position is a timeline and an LSN. PostgreSQL does not keep timelines unique: two standbys that are promoted
// independently choose the same number, and neither replication nor pg_rewind notices. So each leader uses the timeline
// that Cairn has assigned to it in shard.ServerInfo.History. A promotion takes the first number without a history file,
// and the agent fills the numbers below with placeholders.

// Placeholder is the history of a timeline that was never used. No server can follow it, because it forks before the
// first record.
const Placeholder = "1\t0/1\tunused timeline\n"

// Source is the leader's server, once it is ready for this copy.
type Source struct {
	SystemID uint64
	Timeline shard.Epoch
	Flushed  uint64
	History  string
	Managed  bool   // false while a running primary is being adopted
	Group    string // shard.Copy.GroupID; empty if Managed is false
}

// ForkLSN returns the LSN at which the history of the timeline `current` branches off from `timeline`. history is the
// content of current's history file. The result is 0 if `timeline` is not an ancestor, and the maximum LSN if both
// timelines are the same.
func ForkLSN(history string, current, timeline shard.Epoch) uint64 {
	if timeline == current {
		return ^uint64(0)
	}
	for line := range strings.Lines(history) {
		if f := strings.Fields(line); len(f) >= 2 && f[0] == fmt.Sprint(timeline) {
			return ParseLSN(f[1])
		}
	}
	return 0
}

// TimelineOf returns the timeline that has an LSN in the history of the source, the LSN at which that timeline ends,
// and the next timeline. For the source's own timeline, the end is 0, and the next timeline is the same.
func (s Source) TimelineOf(lsn uint64) (timeline shard.Epoch, end uint64, next shard.Epoch) {
	timeline, next = s.Timeline, s.Timeline
	for _, line := range slices.Backward(strings.Split(s.History, "\n")) {
		var parent shard.Epoch
		var fork string
		if _, err := fmt.Sscan(line, &parent, &fork); err == nil && lsn < ParseLSN(fork) {
			timeline, end, next = parent, ParseLSN(fork), timeline
		}
	}
	return timeline, end, next
}

// ParseLSN returns 0 for an invalid LSN.
func ParseLSN(s string) uint64 {
	var high, low uint32
	if _, err := fmt.Sscanf(s, "%X/%X", &high, &low); err != nil {
		return 0
	}
	return uint64(high)<<32 | uint64(low)
}

// FormatLSN writes an LSN as PostgreSQL does, such as 0/3000148.
func FormatLSN(lsn uint64) string { return fmt.Sprintf("%X/%X", lsn>>32, uint32(lsn)) }

// HistoryName returns the name of a timeline's history file.
func HistoryName(timeline shard.Epoch) string { return fmt.Sprintf("%08X.history", uint64(timeline)) }

// ReserveTimelines makes the next promotion of a server on timeline `current` choose `next`.
func (d Dir) ReserveTimelines(current, next shard.Epoch) error {
	if disk.Exists(d.server.Path("pg_wal", HistoryName(next))) {
		return fmt.Errorf("timeline %d is in use already: was a server promoted by hand?", next)
	}
	return d.writePlaceholders(current, next)
}

// writePlaceholders creates the missing history files between two timelines.
func (d Dir) writePlaceholders(current, next shard.Epoch) error {
	for t := current + 1; t < next; t++ {
		if path := d.server.Path("pg_wal", HistoryName(t)); !disk.Exists(path) {
			if _, err := disk.WriteFile(path, Placeholder); err != nil {
				return err
			}
		}
	}
	return nil
}

// TrimHistories deletes the newest history files of a stopped server, until it reaches a timeline of which the server
// has WAL. A server refuses to start if it cannot follow the newest history file. It later fetches the deleted files
// from its primary again.
func (d Dir) TrimHistories() error {
	for _, path := range slices.Backward(d.Files("*.history")) {
		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		if string(content) != Placeholder && len(d.Files(filepath.Base(path)[:8]+strings.Repeat("?", 16))) > 0 {
			break
		}
		if err := disk.RemoveFile(path); err != nil {
			return err
		}
	}
	return nil
}

// NewestHistory returns the highest timeline with a history file, or 0.
func (d Dir) NewestHistory() shard.Epoch {
	files := d.Files("????????.history")
	if len(files) == 0 {
		return 0
	}
	n, _ := strconv.ParseUint(filepath.Base(files[len(files)-1])[:8], 16, 32)
	return shard.Epoch(n)
}

// DescendsFrom reports whether a backup is part of the server's history.
func (s Source) DescendsFrom(b backup.Backup) bool {
	return cmp.Or(b.SystemID, s.SystemID) == s.SystemID &&
		uint64(b.StopLSN) <= ForkLSN(s.History, s.Timeline, shard.Epoch(b.Timeline))
}

// Diverged reports whether a position lies beyond the point at which the leader's history left its timeline.
func (s Source) Diverged(at shard.Position) bool { return at.Offset > s.ForkOf(at.Epoch) }

// ForkOf returns the ForkLSN of a timeline in the leader's history.
func (s Source) ForkOf(timeline shard.Epoch) uint64 { return ForkLSN(s.History, s.Timeline, timeline) }
