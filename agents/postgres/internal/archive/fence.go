package archive

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
)

// Who may write to the archive
//
// Only a server that has had the lease gets an archive_command. A standby that is promoted by hand thus cannot add its
// timeline to the archive, where the backup tool would take that timeline for the present one.
//
// The archive may have a foreign timeline all the same, from a server that Cairn does not manage. Each copy therefore
// reports the archive's highest timeline in an election, and the next primary gets a higher one. If the election comes
// first, and repeats the number, the primary skips the names that are taken.

// permitArchiving lets the server archive if it has the lease, and reports whether it may archive. term may be nil.
func (k *Keeper) permitArchiving(term *local.Leadership) (bool, error) {
	if term == nil || !term.Established.Load() {
		return false, nil
	}
	if k.local.Archiving().Permit.Epoch == term.Epoch {
		return true, nil
	}
	permit := local.ArchivePermit{Epoch: term.Epoch, Postmaster: k.local.Server().ReadPIDFile().PID}
	if !term.HasLease() || permit.Postmaster == 0 {
		return false, nil
	}
	k.local.PermitArchiving(permit)
	return true, k.local.Reconfigure()
}

// recordArchivedTimeline updates durable.State.ArchivedTimeline.
func (a *archiveTask) recordArchivedTimeline(ctx context.Context, info backup.Info) error {
	ctx, cancel := context.WithTimeout(ctx, RepositoryTimeout)
	defer cancel()
	newest := wal.SegmentTimeline(info.NewestSegment)
	for range MaxTimelineGap { // a promotion by hand takes the next free number
		next := max(newest, a.local.WAL().NewestHistory(), 1) + 1
		if _, err := a.local.Repository().History(ctx, uint32(next)); errors.Is(err, backup.ErrNotFound) {
			break
		} else if err != nil {
			return fmt.Errorf("cannot read the repository: %w", err)
		}
		newest = next
	}
	lineage := a.local.State().Lineage
	if ctx.Err() != nil { // a switch ends ctx before it changes the lineage
		return nil
	}
	return a.local.Record(durable.ArchiveInspected{Lineage: lineage, Timeline: newest})
}

// skipTakenNames unblocks an archiver that fails because the archive already has a file of the same name. The archiver
// never skips a file, so it would archive nothing more, and the disk would fill up.
func (a *archiveTask) skipTakenNames(ctx context.Context) error {
	if a.local.Repository() == nil || a.keeper.ArchiverFailure() == "" {
		return nil
	}
	for _, name := range a.local.WAL().ReadyFiles() {
		isSegment := filepath.Ext(name) == ""
		if wal.SegmentTimeline(name) != a.branch.Timeline || !isSegment && name != wal.HistoryName(a.branch.Timeline) {
			continue
		}
		same, err := a.matchesArchive(ctx, name)
		if isAbsent(err) {
			return nil
		} else if err != nil {
			return err
		}
		if !same && isSegment {
			if err := a.recordForeignSegment(name); err != nil {
				return err
			}
		}
		err = os.Rename(a.local.WAL().StatusFile(name, wal.ReadySuffix), a.local.WAL().StatusFile(name, wal.DoneSuffix))
		if err != nil {
			return err
		}
	}
	return nil
}

func (a *archiveTask) recordForeignSegment(name string) error {
	start, _, err := wal.ReadSegmentStart(a.local.Server().Path("pg_wal", name))
	if err != nil {
		return err
	}
	a.local.Log().Warn("cannot archive a segment, because another server has used its name", "file", name)
	a.progress.AddGap(wal.ArchiveGap{From: start.Offset, To: start.Offset + a.branch.SegmentBytes, Foreign: true})
	return a.local.WAL().WriteProgress(a.progress)
}

// matchesArchive compares a file in pg_wal with the archived one. The errors are those of FindArchived.
func (a *archiveTask) matchesArchive(ctx context.Context, name string) (same bool, _ error) {
	err := a.keeper.readArchived(ctx, a.local.Repository(), name, func(path string) error {
		theirs, err := os.ReadFile(path)
		ours, ourErr := os.ReadFile(a.local.Server().Path("pg_wal", name))
		same = bytes.Equal(ours, theirs)
		return errors.Join(err, ourErr)
	})
	return same, err
}

// foreignTimelineError describes an archived timeline that a restore without this shard's data would follow.
func foreignTimelineError(timeline shard.Epoch) error {
	return fmt.Errorf("another server has archived timeline %d, which a restore on other machines would follow: "+
		"stop that server, and run cairn shard transfer, which starts a higher timeline", timeline)
}
