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

// permitArchiving lets the server archive if it has the lease, and reports whether it may archive. p may be nil.
func (p *primary) permitArchiving() (bool, error) {
	if p == nil || !p.established.Load() {
		return false, nil
	}
	in := p.instance
	if in.archiving.load().permit.epoch == p.epoch {
		return true, nil
	}
	permit := archivePermit{epoch: p.epoch, postmaster: in.server.readPIDFile().pid}
	if !p.hasLease() || permit.postmaster == 0 {
		return false, nil
	}
	in.archiving.update(func(a *archiveState) { a.permit = permit })
	return true, in.reconfigure()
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
func (a *Agent) fencesArchive() bool {
	return a.cfg.Backup != nil || a.settings.Load().plainArchiveCommand() != ""
}

// recordArchivedTimeline updates state.ArchivedTimeline.
func (k *archiveKeeper) recordArchivedTimeline(ctx context.Context, info backup.Info) error {
	ctx, cancel := context.WithTimeout(ctx, repositoryTimeout)
	defer cancel()
	newest := segmentTimeline(info.NewestSegment)
	for range maxTimelineGap { // a promotion by hand takes the next free number
		next := max(newest, k.server.newestHistory(), 1) + 1
		if _, err := k.repository().History(ctx, uint32(next)); errors.Is(err, backup.ErrNotFound) {
			break
		} else if err != nil {
			return fmt.Errorf("cannot read the repository: %w", err)
		}
		newest = next
	}
	return k.update(func(s *state) {
		if s.hasData() && ctx.Err() == nil {
			s.ArchivedTimeline = newest
		}
	})
}

// skipTakenNames unblocks an archiver that fails because the archive already has a file of the same name. The archiver
// never skips a file, so it would archive nothing more, and the disk would fill up.
func (k *archiveKeeper) skipTakenNames(ctx context.Context) error {
	if k.repository() == nil || k.archiving.load().ready.failure == "" {
		return nil
	}
	for _, name := range k.server.readyFiles() {
		isSegment := filepath.Ext(name) == ""
		if segmentTimeline(name) != k.branch.timeline || !isSegment && name != historyName(k.branch.timeline) {
			continue
		}
		same, err := k.matchesArchive(ctx, name)
		if isAbsent(err) {
			return nil
		} else if err != nil {
			return err
		}
		if !same && isSegment {
			if err := k.recordForeignSegment(name); err != nil {
				return err
			}
		}
		err = os.Rename(k.server.statusFile(name, readySuffix), k.server.statusFile(name, doneSuffix))
		if err != nil {
			return err
		}
	}
	return nil
}

func (k *archiveKeeper) recordForeignSegment(name string) error {
	start, _, err := readSegmentStart(k.server.path("pg_wal", name))
	if err != nil {
		return err
	}
	k.log.Warn("cannot archive a segment, because another server has used its name", "file", name)
	k.progress.addGap(archiveGap{From: start.Offset, To: start.Offset + k.branch.segmentBytes, Foreign: true})
	return k.server.writeProgress(k.progress)
}

// matchesArchive compares a file in pg_wal with the archived one. The errors are those of findArchived.
func (k *archiveKeeper) matchesArchive(ctx context.Context, name string) (same bool, _ error) {
	err := k.readArchived(ctx, k.repository(), name, func(path string) error {
		theirs, err := os.ReadFile(path)
		ours, ourErr := os.ReadFile(k.server.path("pg_wal", name))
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
