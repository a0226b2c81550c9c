// Package archive keeps the WAL archive of a shard complete across failovers, and takes and lists backups.
// retention.go decides how much WAL a copy keeps.
package archive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// The archive
//
// With archive_mode = on, PostgreSQL archives only the segments that it completes as a primary. The agents archive
// those that a former primary has left behind:
//
//   - The primary records how far the archive is complete (wal.ArchiveProgress), and the standbys copy that record.
//   - Every copy keeps the WAL after that point (KeepUnarchived).
//   - A new primary archives the segments that it has inherited (inherit.go).
//   - Another copy archives those that the new primary lacks, even after a rewind or a drop (spool.go).
//
// docs/design/postgres-backups.md explains why no two copies push different files under one name.

// archiveFailure matches what a failed archive_command has written to the server's log. Unlike the server's own lines,
// these lines do not start with a date.
var archiveFailure = regexp.MustCompile(`(?m)((?:^ *[a-zA-Z].*\n)+).*LOG: +archive command failed`)

// Keeper keeps the archive of one copy complete. It outlasts the copy's tasks, and is safe for concurrent use.
type Keeper struct {
	local     *local.Instance
	preparing *semaphore.Weighted // serializes prepareRepository
	state     tasks.Guarded[archiveState]
	damage    damageRecord
}

// archiveState is what the agent knows about a copy's archive.
type archiveState struct {
	archiver archiverStats
	// unusedSince is the time since when a standby has seen that its primary archives to no repository, or zero.
	unusedSince time.Time

	until          time.Time
	ready, missing backlog // for the server's archiver, and for the primary's agent
	spooled        backlog
}

// backlog is WAL that waits to be archived.
type backlog struct {
	bytes   int64
	since   time.Time
	failure string
}

// archiverStats describes the archiver of a server.
type archiverStats struct {
	Mode, Command string // Command is empty if the server uses an archive_library
	Runs, Fails   bool
	LastSuccess   time.Time
}

// NewKeeper returns the keeper of a copy's archive.
func NewKeeper(in *local.Instance) *Keeper {
	return &Keeper{local: in, preparing: semaphore.NewWeighted(1), damage: damageRecord{local: in}}
}

// ArchiverFailure returns why the server's own archiver fails, or "".
func (k *Keeper) ArchiverFailure() string { return k.state.Load().ready.failure }

// IsInUse reports whether the agent has an archive to complete, and the server's archive_mode is not off.
func (k *Keeper) IsInUse() bool {
	return k.destination() != nil && k.state.Load().archiver.Mode != "off"
}

// ObserveLeader records whether the primary of a standby archives to a repository. p is the primary's progress, or nil.
func (k *Keeper) ObserveLeader(p *wal.ArchiveProgress) {
	k.state.Update(func(a *archiveState) { // a primary without the section cannot know that it should have one
		if k.local.Repository() == nil || p != nil && p.InRepository {
			a.unusedSince = time.Time{}
		} else if a.unusedSince.IsZero() {
			a.unusedSince = time.Now()
		}
	})
}

// destination returns the archive that the agent completes, or nil.
func (k *Keeper) destination() backup.Archive {
	if repository := k.local.Repository(); repository != nil {
		return repository
	}
	archiver := k.state.Load().archiver
	if p := k.local.Settings().Load().Parameters; archiver.Mode == "" || !k.local.State().HasData() {
		archiver.Mode = cmp.Or(p["archive_mode"], archiver.Mode)
		archiver.Command = cmp.Or(p["archive_command"], archiver.Command)
	}
	// See local.ArchivePermit.
	archiver.Command = cmp.Or(k.local.Settings().Load().PlainArchiveCommand(), archiver.Command)
	if archiver.Mode != "on" || archiver.Command == "" {
		return nil
	}
	return backup.PushOnly(archiver.Command, k.local.BackupServer(k.local.Server()))
}

// KeepUnarchived makes the server keep the WAL from p.Next to end, and as much again for the time until the next call.
// The next upkeep applies the result.
func (k *Keeper) KeepUnarchived(p wal.ArchiveProgress, end uint64) error {
	keep := walToKeep(end-min(p.Next, end), k.local.Machine().DiskBytes)
	return k.local.Record(durable.WALRetained{Bytes: keep})
}

// ObserveArchiver observes the server's archiver. It never waits for the repository.
func (k *Keeper) ObserveArchiver(ctx context.Context, conn *pgx.Conn) error {
	stats, err := session.QueryOne[archiverStats](ctx, conn, `
		select mode,
		       case when current_setting('archive_library') = '' then current_setting('archive_command') else '' end,
		       mode = 'always' or mode = 'on' and not pg_is_in_recovery(),
		       coalesce(last_failed_time > coalesce(last_archived_time, '-infinity'), false),
		       coalesce(last_archived_time, 'epoch')
		from pg_stat_archiver, current_setting('archive_mode') mode`)
	if err != nil {
		return err
	}
	var ready backlog
	if stats.Runs {
		ready = k.readyBacklog(stats)
	} else if stats.Mode == "off" && k.local.Repository() != nil && k.local.Leadership() != nil {
		ready.failure = "archive_mode is off until the primary restarts: run cairn shard transfer " +
			k.local.Name() + " --to NODE"
	}
	k.state.Update(func(a *archiveState) { a.archiver, a.ready = stats, ready })
	if stats.Mode == "on" && stats.Runs && k.destination() == nil {
		k.local.Warnings().Setf(local.TopicArchive,
			"archive_mode is on without an archive_command, so a failover may leave a gap in the archive: "+
				"set archive_command and no archive_library, or reset archive_mode, with null in the declaration. "+
				"After that, you can add the section backup to the agents' files, and restart the agents")
	} else {
		k.local.Warnings().Clear(local.TopicArchive)
	}
	if stats.Mode != "on" || k.destination() == nil {
		return errors.Join(disk.RemoveFile(k.local.Server().Path(wal.ProgressFile)),
			k.local.Record(durable.WALRetained{Bytes: 0}))
	} else if p, ok := k.local.WAL().ReadProgress(); ok && stats.Runs {
		return k.KeepUnarchived(p, k.local.ObservedPosition().Offset)
	}
	return nil
}

// readyBacklog returns the files that wait for the archiver. The statistics do not count all failures, such as a
// missing program or a command that hangs, so an archiver also fails if it completes nothing for archiveOverdue.
func (k *Keeper) readyBacklog(stats archiverStats) (b backlog) {
	for _, name := range k.local.WAL().ReadyFiles() {
		status, err := os.Stat(k.local.WAL().StatusFile(name, wal.ReadySuffix))
		// Or it was just archived.
		if file, fileErr := os.Stat(k.local.Server().Path("pg_wal", name)); err == nil && fileErr == nil {
			b.add(backlog{bytes: file.Size(), since: status.ModTime()})
		}
	}
	if b.bytes > 0 && (stats.Fails || min(time.Since(b.since), time.Since(stats.LastSuccess)) > archiveOverdue) {
		b.failure = "archive_command fails or hangs: see " + k.local.Server().LogFile
		tail, _ := process.ReadLogTail(k.local.Server().LogFile) // the reason is optional
		if all := archiveFailure.FindAllSubmatch(tail, -1); len(all) > 0 && stats.Fails {
			b.failure = fmt.Sprintf("archive_command fails: %s (see %s)",
				backup.Summarize(string(all[len(all)-1][1])), k.local.Server().LogFile)
		}
	}
	return b
}

func (b *backlog) add(other backlog) {
	if other.bytes > 0 && (b.bytes == 0 || other.since.Before(b.since)) {
		b.since = other.since
	}
	b.bytes += other.bytes
	b.failure = cmp.Or(b.failure, other.failure)
}

// Status returns shard.Status.Archive.
func (k *Keeper) Status() *shard.Archive {
	a := k.state.Load()
	var all backlog
	for _, b := range []backlog{a.missing, a.ready, a.spooled} { // the agent's failures have the better explanation
		all.add(b)
	}
	if k.local.Config().Backup == nil && !a.archiver.Runs && all.bytes == 0 {
		return nil
	}
	if k.local.Leadership() == nil && !a.unusedSince.IsZero() &&
		time.Since(a.unusedSince) > unusedRepositoryAfter {
		all.add(backlog{failure: fmt.Sprintf("the primary does not archive to %s: "+
			"check that its agent's file has the section backup", k.local.Repository())})
	}
	status := &shard.Archive{Until: a.until, PendingBytes: all.bytes, PendingSince: all.since, Failure: all.failure}
	if k.local.Config().Backup.TakesBackups() {
		status.Repository = k.local.Repository().String()
	}
	return status
}

// switchSegment completes the current segment of a primary, and returns the end of its last record. That segment has a
// commit, so a recovery to any earlier time can tell that it has reached its target.
func (k *Keeper) switchSegment(ctx context.Context) (lsn uint64, _ error) {
	conn, err := k.local.Dialer().ConnectWithLockTimeout(ctx)
	if err != nil {
		return 0, err
	}
	defer conn.Close(ctx)
	return SwitchSegmentOn(ctx, conn)
}

// SwitchSegmentOn is switchSegment for the primary at the other end of a session.
func SwitchSegmentOn(ctx context.Context, conn *pgx.Conn) (lsn uint64, err error) {
	if _, err := conn.Exec(ctx, "select pg_logical_emit_message(true, 'cairn', 'archive')"); err != nil {
		return 0, err
	}
	err = conn.QueryRow(ctx, "select (pg_switch_wal() - '0/0')::int8").Scan(&lsn)
	return lsn, err
}

// QueryProgress returns the wal.ArchiveProgress of another server, or nil.
func QueryProgress(ctx context.Context, conn *pgx.Conn) (p *wal.ArchiveProgress, err error) {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	err = conn.QueryRow(ctx, "select pg_read_file($1, 0, 1 << 20, true)::json", wal.ProgressFile).Scan(&p)
	return p, err
}
