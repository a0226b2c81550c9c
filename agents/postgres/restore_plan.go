package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/backup"
	"github.com/cairndb/cairn/shard"
)

// The plan of a restore
//
// Each restore adds a branch to the archive. A target time means the database as its clients saw it at that time, which
// may be on a branch that a later restore has abandoned. History files have no times, so a restore leaves a comment in
// them. PostgreSQL copies the comment to the history of every later timeline:
//
//	1	0/3000148	no recovery target specified
//	# restored by cairn-postgres at 2026-03-01T12:00:00Z
//	2	0/50001C0	no recovery target specified

const restoreComment = "# restored by cairn-postgres at "

// takeOverOption lets a group restore another database from the repository to which the group itself archives.
const takeOverOption = "take-over-repository"

// restoreTarget is the point at which the replay stops. The zero value is the end of the archive.
type restoreTarget struct {
	time time.Time // commits up to and including this time are replayed
	lsn  uint64    // records that start before this LSN are replayed
}

// restorePlan is what the source of a restore decides for all copies.
type restorePlan struct {
	Backup   string
	Bytes    int64       // the size of the backup's data, or 0 if it is unknown
	Timeline shard.Epoch // the replay follows the history of this timeline
	InPlace  bool        // the shard's present data archives to the same repository
	// Lossless is set for --latest if the shard has a primary. The result must then have all acknowledged commits.
	Lossless bool

	NewestTimeline shard.Epoch // in the archive, used or not
	NewestSegment  string      // see backup.Info

	End shard.Position // of the restored WAL; zero until the replay has reached the target
}

// historyReader returns a history file of the archive, or backup.ErrNotFound.
type historyReader func(ctx context.Context, timeline uint32) (string, error)

// parseRestoreOptions parses shard.Replacement.Options.
func parseRestoreOptions(options map[string]string) (target restoreTarget, takeOver bool, err error) {
	targets := 0
	for _, name := range slices.Sorted(maps.Keys(options)) {
		switch value := options[name]; name {
		case "to-time":
			targets++
			target.time, err = time.Parse(time.RFC3339, value)
		case "to-lsn":
			targets++
			if target.lsn = parseLSN(value); target.lsn == 0 {
				err = fmt.Errorf("%q is not an LSN such as 0/3000148", value)
			}
		case "latest":
			targets++
		case takeOverOption:
			if takeOver, err = strconv.ParseBool(value); err != nil {
				err = fmt.Errorf("%q is neither true nor false", value)
			}
		default:
			err = fmt.Errorf("unknown option (valid option: %s)", takeOverOption)
		}
		if err != nil {
			return target, false, fmt.Errorf("%s: %w", name, err)
		}
	}
	if targets != 1 || target.isLatest() != (options["latest"] == "true") {
		return target, false, errors.New("want exactly one of --to-time, --to-lsn and --latest")
	}
	return target, takeOver, nil
}

func (t restoreTarget) isLatest() bool { return t.lsn == 0 && t.time.IsZero() }

func (t restoreTarget) String() string {
	switch {
	case t.isLatest():
		return "the end of the archive"
	case t.lsn != 0:
		return formatLSN(t.lsn)
	}
	return t.time.UTC().Format(time.RFC3339Nano)
}

// planRestore chooses the timeline and the backup for a target.
func planRestore(ctx context.Context, info backup.Info, read historyReader, target restoreTarget) (restorePlan, error) {
	plan := restorePlan{NewestSegment: info.NewestSegment}
	newest, err := newestTimeline(ctx, info, read)
	if err != nil {
		return plan, err
	}
	branch, err := branchAt(ctx, read, newest, target.time)
	if err != nil {
		return plan, err
	}
	branch.SystemID = info.SystemID
	b, err := chooseBackup(info.Backups, branch, target)
	plan.Backup, plan.Bytes, plan.Timeline, plan.NewestTimeline = b.Name, b.Bytes, branch.Timeline, newest
	return plan, err
}

// continuesAfter reports whether the archive is known to have later WAL than a segment, on the branch of a target. The
// newest segment says nothing about a branch that a restore has abandoned.
func (p restorePlan) continuesAfter(segment string, target restoreTarget) bool {
	return segment < p.NewestSegment && (target.isLatest() || p.Timeline == p.NewestTimeline)
}

// newestTimeline returns the highest timeline of which the archive has a segment or a history file.
func newestTimeline(ctx context.Context, info backup.Info, read historyReader) (shard.Epoch, error) {
	newest := uint32(1)
	_, _ = fmt.Sscanf(info.NewestSegment, "%8X", &newest) // not every tool reports it
	for _, b := range info.Backups {
		if cmp.Or(b.SystemID, info.SystemID) == info.SystemID {
			newest = max(newest, b.Timeline)
		}
	}
	for t := newest + 1; t <= newest+maxTimelineGap; t++ {
		if _, err := read(ctx, t); err == nil {
			newest = t
		} else if !errors.Is(err, backup.ErrNotFound) {
			return 0, err
		}
	}
	return shard.Epoch(newest), nil
}

// branchAt returns the last timeline, and its history, of the branch that was in use at a time. The zero time selects
// the present branch.
func branchAt(ctx context.Context, read historyReader, newest shard.Epoch, at time.Time) (source, error) {
	for t := newest; t > 1; t-- {
		history, err := read(ctx, uint32(t))
		switch {
		case errors.Is(err, backup.ErrNotFound) && t < newest, history == placeholder:
		case err != nil:
			return source{}, fmt.Errorf("read the history of timeline %d: %w", t, err)
		case at.IsZero() || !lastRestore(history).After(at):
			return source{Timeline: t, History: history}, nil
		}
	}
	return source{Timeline: 1}, nil
}

// lastRestore returns when the branch with this history began, or the zero time for the first branch.
func lastRestore(history string) (at time.Time) {
	for line := range strings.Lines(history) {
		if text, ok := strings.CutPrefix(line, restoreComment); ok {
			at, _ = time.Parse(time.RFC3339, strings.TrimSpace(text)) // markRestored has written it
		}
	}
	return at
}

// markRestored puts the restoreComment into the history of the next timeline. A promotion starts that history with a
// copy of its parent's file, even for timeline 1, which usually has none.
func (s server) markRestored(parent shard.Epoch, now time.Time) error {
	path := s.path("pg_wal", historyName(parent))
	history, err := os.ReadFile(path)
	if err != nil && parent > 1 {
		return err
	}
	_, err = writeFile(path, string(history)+restoreComment+now.UTC().Format(time.RFC3339Nano)+"\n")
	return err
}

// chooseBackup returns the newest backup of a branch that ends before the target. backups is sorted by age.
func chooseBackup(backups []backup.Backup, branch source, target restoreTarget) (backup.Backup, error) {
	backups = slices.DeleteFunc(slices.Clone(backups), func(b backup.Backup) bool { return !branch.descendsFrom(b) })
	if len(backups) == 0 {
		return backup.Backup{}, fmt.Errorf("the repository has no backup that leads to timeline %d: "+
			"list the backups with cairn shard backups", branch.Timeline)
	}
	for i, b := range slices.Backward(backups) {
		end := b.Finished
		if i > 0 { // the time may be rounded down, so prefer an older backup if in doubt
			end = end.Add(time.Second)
		}
		if target.isLatest() || target.lsn >= uint64(b.StopLSN) || !target.time.Before(end) {
			return b, nil
		}
	}
	return backup.Backup{}, fmt.Errorf("%s is before the end of the first backup: choose a target after %s, or LSN %s",
		target, backups[0].Finished.UTC().Format(time.RFC3339), formatLSN(uint64(backups[0].StopLSN)))
}
