package wal

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

const (
	// ProgressFile is in a directory that backups omit, so restored data starts without it.
	ProgressFile = "pg_replslot/cairn-archive.json"
	// ReadySuffix marks a file that waits for the archiver, and DoneSuffix one that it has archived.
	ReadySuffix = ".ready"
	DoneSuffix  = ".done"
)

// ArchiveProgress records how far the archive is complete.
type ArchiveProgress struct {
	// Timeline is that of the last primary that has archived all that it had inherited.
	Timeline shard.Epoch
	// Next is the start of a segment. The archive has the WAL before it, except for Gaps.
	Next  uint64
	Until time.Time    `json:",omitzero"` // when the segment before Next was completed
	Gaps  []ArchiveGap `json:",omitempty"`
	// InRepository is set if the archive is that of the section backup, and not that of a plain archive_command.
	InRepository bool `json:",omitempty"`
	// ArchivedTimeline is that of the primary's state. A standby may read the repository only a minute later.
	ArchivedTimeline shard.Epoch `json:",omitempty"`
}

// ArchiveGap is the range [From, To) of LSNs, which neither the archive nor the primary had.
type ArchiveGap struct {
	From, To uint64
	Found    time.Time
	// Foreign is set if the archive has another server's segments under the same names. No copy can fill such a gap.
	Foreign bool `json:",omitempty"`
}

// HasGapAfter reports whether a recovery that starts at an LSN would meet a gap.
func (p ArchiveProgress) HasGapAfter(lsn uint64) bool {
	return slices.ContainsFunc(p.Gaps, func(g ArchiveGap) bool { return lsn < g.To })
}

// IsInGap reports whether the archive is known to lack the WAL at an LSN.
func (p ArchiveProgress) IsInGap(lsn uint64) bool {
	return slices.ContainsFunc(p.Gaps, func(g ArchiveGap) bool { return g.From <= lsn && lsn < g.To })
}

// AddGap records a gap, and joins it with the previous one if they touch.
func (p *ArchiveProgress) AddGap(g ArchiveGap) {
	if n := len(p.Gaps); n > 0 && p.Gaps[n-1].To == g.From && p.Gaps[n-1].Foreign == g.Foreign {
		p.Gaps[n-1].To = g.To
	} else if !p.IsInGap(g.From) {
		g.Found = time.Now()
		p.Gaps = append(p.Gaps, g)
	}
}

// ReadProgress reads ProgressFile. ok is false if the file is missing or damaged.
func (d Dir) ReadProgress() (p ArchiveProgress, ok bool) {
	text, _ := os.ReadFile(d.server.Path(ProgressFile)) // without the file, the next primary checks all its segments
	ok = json.Unmarshal(text, &p) == nil
	return p, ok
}

// WriteProgress replaces ProgressFile durably.
func (d Dir) WriteProgress(p ArchiveProgress) error {
	text, err := json.Marshal(p)
	if err == nil {
		_, err = disk.WriteFile(d.server.Path(ProgressFile), string(text)+"\n")
	}
	return err
}

// StatusFile returns the path of the file that marks a WAL file with ReadySuffix or DoneSuffix.
func (d Dir) StatusFile(name, suffix string) string {
	return d.server.Path("pg_wal", "archive_status", name+suffix)
}

// ReadyFiles returns the names of the files in pg_wal that wait for the archiver, in order.
func (d Dir) ReadyFiles() (names []string) {
	paths, _ := filepath.Glob(d.StatusFile("*", ReadySuffix)) // the pattern is valid
	for _, path := range paths {
		names = append(names, strings.TrimSuffix(filepath.Base(path), ReadySuffix))
	}
	return names
}

// Archiving reports whether files wait for the archiver.
func (d Dir) Archiving() bool { return len(d.ReadyFiles()) > 0 }
