package postgres

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/cairndb/cairn/agents/postgres/backup"
	"github.com/cairndb/cairn/shard"
)

// Who may write to the archive
//
// Only a server that has had the lease gets an archive_command. A standby that is promoted by hand thus cannot add its
// timeline to the archive, where the backup tool would take that timeline for the present one.
//
// The archive may have a foreign timeline all the same: from an agent of version 0.3, or from a server that Cairn does
// not manage. Each copy therefore reports the archive's highest timeline in an election, and the next primary gets a
// higher one. If the election comes first, and repeats the number, the primary skips the names that are taken.

// archivePermit names the server that may archive. It outlasts the lease, because the server then only adds to its own
// timeline, and because a restore and an upgrade need the last segment of a primary that they have stopped.
type archivePermit struct {
	epoch      shard.Epoch
	postmaster int
}

// command returns the archive_command for a server in state st. With an empty one, the server keeps its segments.
func (p archivePermit) command(st *state, push string) string {
	switch {
	case st.Released:
		return push
	case !st.Primary || p.epoch == 0 || p.epoch != st.Attached:
		return ""
	}
	// The setting stays in the files of a primary that has died, and an operator may start and promote that server.
	return fmt.Sprintf(`test "$(head -n 1 postmaster.pid)" = %d || exit 1; %s`, p.postmaster, push)
}

// permitArchiving lets the server archive if it has the lease, and reports whether it may archive. term may be nil.
func (k *keeper) permitArchiving(term *leadership) (bool, error) {
	if term == nil || !term.established.Load() {
		return false, nil
	}
	if k.local.archiving.load().permit.epoch == term.epoch {
		return true, nil
	}
	permit := archivePermit{epoch: term.epoch, postmaster: k.local.server.readPIDFile().pid}
	if !term.hasLease() || permit.postmaster == 0 {
		return false, nil
	}
	k.local.archiving.update(func(a *archiveSettings) { a.permit = permit })
	return true, k.local.reconfigure()
}

// plainArchiveCommand returns the archive_command with which the parameters make a primary archive, or "".
func (s *Settings) plainArchiveCommand() string {
	f := fileSettings{values: s.Parameters}
	if !f.isOn("archive_mode") || f.get("archive_mode") == "always" || f.get("archive_library") != "" {
		return ""
	}
	return f.get("archive_command")
}

// fencesArchive reports whether the servers get their archive_command only with an archivePermit.
func (m *machine) fencesArchive() bool {
	return m.cfg.Backup != nil || m.settings.Load().plainArchiveCommand() != ""
}

// recordArchivedTimeline updates state.ArchivedTimeline.
func (a *archiveKeeper) recordArchivedTimeline(ctx context.Context, info backup.Info) error {
	ctx, cancel := context.WithTimeout(ctx, repositoryTimeout)
	defer cancel()
	newest := segmentTimeline(info.NewestSegment)
	for range maxTimelineGap { // a promotion by hand takes the next free number
		next := max(newest, a.local.wal.newestHistory(), 1) + 1
		if _, err := a.local.repository().History(ctx, uint32(next)); errors.Is(err, backup.ErrNotFound) {
			break
		} else if err != nil {
			return fmt.Errorf("cannot read the repository: %w", err)
		}
		newest = next
	}
	return a.local.state.update(func(s *state) {
		if s.hasData() && ctx.Err() == nil {
			s.ArchivedTimeline = newest
		}
	})
}

// skipTakenNames unblocks an archiver that fails because the archive already has a file of the same name. The archiver
// never skips a file, so it would archive nothing more, and the disk would fill up.
func (a *archiveKeeper) skipTakenNames(ctx context.Context) error {
	if a.local.repository() == nil || a.keeper.archiverFailure() == "" {
		return nil
	}
	for _, name := range a.local.wal.readyFiles() {
		isSegment := filepath.Ext(name) == ""
		if segmentTimeline(name) != a.branch.timeline || !isSegment && name != historyName(a.branch.timeline) {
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
		err = os.Rename(a.local.wal.statusFile(name, readySuffix), a.local.wal.statusFile(name, doneSuffix))
		if err != nil {
			return err
		}
	}
	return nil
}

func (a *archiveKeeper) recordForeignSegment(name string) error {
	start, _, err := readSegmentStart(a.local.server.path("pg_wal", name))
	if err != nil {
		return err
	}
	a.local.log.Warn("cannot archive a segment, because another server has used its name", "file", name)
	a.progress.addGap(archiveGap{From: start.Offset, To: start.Offset + a.branch.segmentBytes, Foreign: true})
	return a.local.wal.writeProgress(a.progress)
}

// matchesArchive compares a file in pg_wal with the archived one. The errors are those of findArchived.
func (a *archiveKeeper) matchesArchive(ctx context.Context, name string) (same bool, _ error) {
	err := a.keeper.readArchived(ctx, a.local.repository(), name, func(path string) error {
		theirs, err := os.ReadFile(path)
		ours, ourErr := os.ReadFile(a.local.server.path("pg_wal", name))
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

// segmentTimeline returns the timeline in the name of a WAL file, or 0 for an empty name.
func segmentTimeline(name string) (timeline shard.Epoch) {
	_, _ = fmt.Sscanf(name, "%8X", &timeline) // not every tool reports its newest segment
	return timeline
}
