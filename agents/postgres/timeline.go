package postgres

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// Timelines
//
// A position is a timeline and an LSN. PostgreSQL does not keep timelines unique: two standbys that are promoted
// independently choose the same number, and neither replication nor pg_rewind notices. So each leader uses the timeline
// that Cairn has assigned to it in shard.Copy.History. A promotion takes the first number without a history file, and
// the agent fills the numbers below with placeholders.

// placeholder is the history of a timeline that was never used. No server can follow it, because it forks before the
// first record.
const placeholder = "1\t0/1\tunused timeline\n"

// forkLSN returns the LSN at which the history of the timeline `current` branches off from `timeline`. history is the
// content of current's history file. The result is 0 if `timeline` is not an ancestor, and the maximum LSN if both
// timelines are the same.
func forkLSN(history string, current, timeline shard.Epoch) uint64 {
	if timeline == current {
		return ^uint64(0)
	}
	for line := range strings.Lines(history) {
		if f := strings.Fields(line); len(f) >= 2 && f[0] == fmt.Sprint(timeline) {
			return parseLSN(f[1])
		}
	}
	return 0
}

// parseLSN returns 0 for an invalid LSN.
func parseLSN(s string) uint64 {
	var high, low uint32
	if _, err := fmt.Sscanf(s, "%X/%X", &high, &low); err != nil {
		return 0
	}
	return uint64(high)<<32 | uint64(low)
}

func formatLSN(lsn uint64) string { return fmt.Sprintf("%X/%X", lsn>>32, uint32(lsn)) }

func historyName(timeline shard.Epoch) string { return fmt.Sprintf("%08X.history", uint64(timeline)) }

// reserveTimelines makes the next promotion of a server on timeline `current` choose `next`.
func (d walDir) reserveTimelines(current, next shard.Epoch) error {
	if exists(d.server.path("pg_wal", historyName(next))) {
		return fmt.Errorf("timeline %d is in use already: was a server promoted by hand?", next)
	}
	return d.writePlaceholders(current, next)
}

// writePlaceholders creates the missing history files between two timelines.
func (d walDir) writePlaceholders(current, next shard.Epoch) error {
	for t := current + 1; t < next; t++ {
		if path := d.server.path("pg_wal", historyName(t)); !exists(path) {
			if _, err := writeFile(path, placeholder); err != nil {
				return err
			}
		}
	}
	return nil
}

// trimHistories deletes the newest history files of a stopped server, until it reaches a timeline of which the server
// has WAL. A server refuses to start if it cannot follow the newest history file. It later fetches the deleted files
// from its primary again.
func (d walDir) trimHistories() error {
	for _, path := range slices.Backward(d.files("*.history")) {
		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		if string(content) != placeholder && len(d.files(filepath.Base(path)[:8]+strings.Repeat("?", 16))) > 0 {
			break
		}
		if err := os.Remove(path); err != nil {
			return err
		}
	}
	return nil
}

// newestHistory returns the highest timeline with a history file, or 0.
func (d walDir) newestHistory() shard.Epoch {
	files := d.files("????????.history")
	if len(files) == 0 {
		return 0
	}
	n, _ := strconv.ParseUint(filepath.Base(files[len(files)-1])[:8], 16, 32)
	return shard.Epoch(n)
}

// files returns the paths of the files in pg_wal that match a pattern, in order.
func (d walDir) files(pattern string) (paths []string) {
	entries, _ := os.ReadDir(d.server.path("pg_wal")) // the server reports a missing directory
	for _, e := range entries {
		if ok, _ := filepath.Match(pattern, e.Name()); ok {
			paths = append(paths, d.server.path("pg_wal", e.Name()))
		}
	}
	return paths
}
