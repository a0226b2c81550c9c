package replace

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// resolveTime turns a target time into the LSN at which the last transaction up to that time ends: wal/outcomes.go has
// the reason. If the archive cannot reach the time, it returns the time, and the replay finds out what is missing.
func (r *restore) resolveTime(ctx context.Context) (restoreTarget, error) {
	origin := r.origin(r.staged)
	b, branch, err := r.readPlannedBranch(ctx, origin)
	if err != nil {
		return r.target, err
	}
	// The server uses this name for the same purpose, and deletes the file.
	path := r.staged.Path("pg_wal", "RECOVERYXLOG")
	last, next, err := branch.FindTime(r.target.time, uint64(b.StartLSN), readSegments(ctx, origin, path))
	if err != nil {
		return r.target, fmt.Errorf("search the archive for %s: %w", r.target, err)
	}
	return targetBetween(r.target, b, last, next), nil
}

// targetBetween is the decision of resolveTime. last and next are the results of wal.Branch.FindTime. The data of a
// backup is consistent only from its end on.
func targetBetween(target restoreTarget, b backup.Backup, last, next uint64) restoreTarget {
	if next <= uint64(b.StopLSN) {
		return target
	}
	return restoreTarget{lsn: max(last, uint64(b.StopLSN))}
}

// readPlannedBranch returns the backup of the plan, and the branch that the replay follows.
func (r *restore) readPlannedBranch(
	ctx context.Context, origin backup.Reader,
) (b backup.Backup, branch wal.Branch, _ error) {
	ctx, cancel := context.WithTimeout(ctx, planTimeout)
	defer cancel()
	info, err := origin.Info(ctx)
	if err != nil {
		return b, branch, err
	}
	i := slices.IndexFunc(info.Backups, func(b backup.Backup) bool { return b.Name == r.plan.Backup })
	if i < 0 {
		return b, branch, fmt.Errorf("backup %s has disappeared from %s: repeat the restore", r.plan.Backup, origin)
	}
	control, err := r.staged.ControlData(ctx)
	if err != nil {
		return b, branch, err
	}
	branch.Timeline = r.plan.Timeline
	branch.SegmentBytes, err = strconv.ParseUint(control["Bytes per WAL segment"], 10, 64)
	if err == nil && branch.Timeline > 1 {
		branch.History, err = origin.History(ctx, uint32(branch.Timeline))
	}
	return info.Backups[i], branch, err
}

// readSegments returns a reader that fetches each segment to the same path.
func readSegments(ctx context.Context, origin backup.Reader, path string) wal.SegmentReader {
	return func(name string, read func(io.Reader) error) error {
		ctx, cancel := context.WithTimeout(ctx, archive.TransferTimeout)
		defer cancel()
		if err := disk.RemoveFile(path); err != nil { // some tools overwrite no file
			return err
		}
		if err := origin.Fetch(ctx, name, path); errors.Is(err, backup.ErrNotFound) {
			return wal.ErrNoSegment
		} else if err != nil {
			return err
		}
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		if err := read(f); err != nil {
			return fmt.Errorf("read segment %s: %w", name, err)
		}
		return disk.RemoveFile(path)
	}
}
