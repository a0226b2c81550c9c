package replace

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/slots"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// check returns the reason why the restore cannot succeed on this copy, or a description of the plan. It changes
// nothing.
func (r *restore) check(ctx context.Context) (notes []string, _ error) {
	origin := r.origin(r.local.Server())
	switch phase := r.local.State().Phase; {
	case origin == nil:
		return nil, errors.New("the agent's configuration file names no repository: add backup or restore_from")
	case (phase == durable.Absent || phase == durable.Empty) && !disk.IsEmpty(r.local.Server().Data):
		return nil, fmt.Errorf("%s contains data that this agent does not manage: move it away", r.local.Server().Data)
	}
	if r.step.isSource() {
		if err := r.makePlan(ctx, 0 /* flushed */); err != nil {
			return nil, err
		}
		if err := errors.Join(r.checkTargetIsPast(ctx), r.checkArchiver(), r.checkEndIsKnown()); err != nil {
			return nil, err
		}
	}
	byOID, err := r.tablespaceLocations(ctx)
	if err != nil {
		return nil, err
	}
	locations := slices.Sorted(maps.Values(byOID))
	if err := r.checkPlaces(locations, r.local.Server().VersionDir()); err != nil {
		return nil, err
	}
	notes = []string{fmt.Sprintf("Each copy restores backup %s from %s, and replays the WAL up to %s.",
		r.plan.Backup, origin, r.target)}
	if r.step.isSource() && r.isEndUnknown() {
		notes = append(notes, "Warning: the replay ends at the first missing segment, even if the archive has more.")
	}
	if r.skipped != "" {
		notes = append(notes, fmt.Sprintf("The newest backup, %s, is damaged, and is not used.", r.skipped))
	}
	if names, _ := slots.OnDisk(r.local.Server()); len(names) > 0 { // the present data may be unreadable
		notes = append(notes, fmt.Sprintf("The restored database lacks logical slot %s: resynchronize its consumer.",
			strings.Join(names, ", ")))
	}
	notes = append(notes, physicalSlotNotes(r.local.Server())...)
	if r.plan.InPlace && !r.target.time.IsZero() { // the duration reveals a wrong date or time zone
		notes = append(notes, fmt.Sprintf("The database goes back by %s, and loses all commits after the target.",
			time.Since(r.target.time).Round(time.Second)))
	} else if r.plan.InPlace && r.target.lsn != 0 {
		notes = append(notes, "The database loses all commits after the target.")
	}
	if !r.plan.InPlace {
		notes = append(notes, fmt.Sprintf("The replay follows timeline %d.", r.plan.Timeline))
	}
	if r.local.Config().RestoreFrom != nil {
		notes = append(notes, "The repository is only read. The restored database will not archive its WAL.")
	} else if !r.plan.InPlace {
		notes = append(notes, "The restored database takes the repository over. No other server may archive to it.")
	}
	if err := r.checkFreeSpace(locations); err != nil {
		return nil, obstacleError{err}
	}
	return notes, nil
}

// makePlan reads the repository, and sets r.plan. Only the source calls it.
func (r *restore) makePlan(ctx context.Context, flushed uint64) error {
	ctx, cancel := context.WithTimeout(ctx, planTimeout)
	defer cancel()
	origin := r.origin(r.local.Server())
	info, err := origin.Info(ctx)
	if err != nil {
		return fmt.Errorf("cannot read the repository (%w): make it available, and repeat the restore", err)
	} else if len(info.Backups) == 0 {
		return fmt.Errorf("%s has no backup: check that the agent's file names the right repository", origin)
	}
	if err := r.checkOwner(info.SystemID); err != nil {
		return err
	}
	if r.local.Config().RestoreFrom == nil && !r.takeOver {
		r.local.Server().MarkFormerBackups(info.Backups)
	}
	facts := restoreFacts{info: info, histories: map[shard.Epoch]string{}, flushed: flushed}
	inPlace := r.local.Config().RestoreFrom == nil && (!r.takeOver || info.SystemID == r.local.State().SystemID)
	if inPlace {
		progress, _ := r.local.WAL().ReadProgress() // a copy without data knows no gaps
		facts.present = r.presentBranch(ctx)
		facts.gaps = progress.Gaps
	}
	for {
		r.plan, err = planRestore(facts, r.target)
		r.plan.InPlace = inPlace
		r.skipped = skippedBackup(info.Backups, r.plan.Backup)
		timeline, ok := errors.AsType[unreadHistory](err)
		if !ok {
			return err
		}
		facts.histories[shard.Epoch(timeline)], err = origin.History(ctx, uint32(timeline))
		if err != nil && !errors.Is(err, backup.ErrNotFound) {
			return fmt.Errorf("read the history of timeline %d: %w", uint64(timeline), err)
		}
	}
}

// checkOwner refuses to restore another database than the shard's, if the result would archive to that database's
// repository. The original may still be running, and the two would then write different timelines with the same number.
// SystemID is 0 if the tool does not report it.
func (r *restore) checkOwner(systemID uint64) error {
	ours := r.local.State().SystemID
	if systemID == 0 || systemID == ours || r.takeOver || r.local.Config().RestoreFrom != nil || !r.step.isSource() {
		return nil
	}
	return fmt.Errorf("%s belongs to another database (system identifier %d, not %d): "+
		"if none of its servers will run again, add --option %s=true; "+
		"for a test, rename backup to restore_from in the agents' files",
		r.origin(r.local.Server()), systemID, ours, takeOverOption)
}

// checkTargetIsPast refuses a target that the database has not reached. Whether the archive reaches the target is known
// only after the replay.
func (r *restore) checkTargetIsPast(ctx context.Context) error {
	if r.target.time.After(time.Now()) {
		return fmt.Errorf("%s is in the future: check the time zone, or use --latest", r.target)
	}
	if r.target.lsn == 0 || !r.plan.InPlace {
		return nil
	}
	if end, err := r.primaryPosition(ctx); err == nil && end.Offset < r.target.lsn { // the shard may be down
		return fmt.Errorf("%s is after the end of the WAL at %s: choose an earlier target, or use --latest",
			r.target, wal.FormatLSN(end.Offset))
	}
	return nil
}

// checkArchiver refuses --latest on a primary that could not archive its last commits. stopShard would find that out
// only after it has ended all sessions.
func (r *restore) checkArchiver() error {
	if failure := r.archive.ArchiverFailure(); failure != "" && r.target.isLatest() && r.plan.InPlace {
		return fmt.Errorf("the restore would lack the latest commits (%s): repair the archive, or use --to-time",
			failure)
	}
	return nil
}

// checkEndIsKnown refuses --latest if a gap would pass for the end of the archive, unless the operator accepts that.
func (r *restore) checkEndIsKnown() error {
	if !r.isEndUnknown() || r.target.assumeComplete {
		return nil
	}
	return fmt.Errorf("the restore cannot tell a gap from the end of the archive, because the backup tool does not "+
		"report the newest segment of timeline %d, and there is no present data to compare with: use --to-time or "+
		"--to-lsn, or check that no segment is missing since backup %s, and add --option %s=true",
		r.plan.Timeline, r.plan.Backup, assumeCompleteOption)
}

// isEndUnknown reports whether the target is --latest, and neither the repository nor this copy shows where that is.
func (r *restore) isEndUnknown() bool {
	return r.target.isLatest() && r.plan.NewestSegment == "" && (!r.plan.InPlace || !r.hasShardData())
}

func (r *restore) primaryPosition(ctx context.Context) (shard.Position, error) {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	conn, err := r.connectPrimary(ctx)
	if err != nil {
		return shard.Position{}, err
	}
	defer conn.Close(ctx)
	return session.QueryOne[shard.Position](ctx, conn,
		"select "+session.SQLTimeline+", (pg_current_wal_insert_lsn() - '0/0')::int8")
}

// tablespaceLocations returns the locations on this machine for the tablespaces of the backup, by OID.
func (r *restore) tablespaceLocations(ctx context.Context) (map[uint32]string, error) {
	ctx, cancel := context.WithTimeout(ctx, archive.RepositoryTimeout)
	defer cancel()
	locations, err := r.origin(r.local.Server()).Tablespaces(ctx, r.plan.Backup)
	if err != nil {
		return nil, fmt.Errorf("this node cannot use backup %s: %w", r.plan.Backup, err)
	}
	for oid := range locations { // an adopted standby may have its own locations
		link := r.local.Server().Path("pg_tblspc", fmt.Sprint(oid))
		if local, err := os.Readlink(link); err == nil && r.plan.InPlace {
			locations[oid] = local
		}
	}
	return locations, nil
}

// checkPlaces returns an error unless the switch could move a version directory into each location.
func (r *restore) checkPlaces(locations []string, version string) error {
	for _, location := range locations {
		if err := r.local.Dirs().CheckPlace("a tablespace of the backup", location, version); err != nil {
			return err
		}
	}
	return nil
}

// checkFreeSpace refuses a backup that is larger than the free space. The tools report no sizes of tablespaces, so it
// adds up all file systems. restore.watch guards each of them later.
func (r *restore) checkFreeSpace(locations []string) error {
	dir := r.local.Server().RealPath()
	parent := filepath.Dir(dir)
	if !disk.Exists(parent) { // the node has never had a copy
		parent = filepath.Dir(parent)
	}
	var inside, outside syscall.Stat_t
	if syscall.Stat(dir, &inside) == nil && syscall.Stat(parent, &outside) == nil && inside.Dev != outside.Dev {
		return fmt.Errorf("cannot restore beside %s, which is a mount point: use a directory below it", dir)
	}
	var spare int64
	counted := map[uint64]bool{}
	for _, place := range append(locations, parent) {
		var file syscall.Stat_t
		var volume syscall.Statfs_t
		if err := errors.Join(syscall.Stat(place, &file), syscall.Statfs(place, &volume)); err != nil {
			return fmt.Errorf("cannot restore into %s: %w", place, err)
		}
		if !counted[uint64(file.Dev)] {
			counted[uint64(file.Dev)] = true
			reserve := r.reserve(volume.Blocks * uint64(volume.Bsize))
			spare += max(0, int64(volume.Bavail)*int64(volume.Bsize)-int64(reserve))
		}
	}
	if spare < r.plan.Bytes {
		return fmt.Errorf("the restore needs %d MiB beside %s, and the disk can spare %d MiB: make room",
			r.plan.Bytes>>20, dir, spare>>20)
	}
	return nil
}
