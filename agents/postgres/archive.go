package postgres

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/agents/postgres/backup"
	"github.com/cairndb/cairn/shard"
)

// The archive
//
// With archive_mode = on, PostgreSQL archives only the segments that it completes as a primary. The agents archive
// those that a former primary has left behind:
//
//   - The primary records how far the archive is complete (archiveProgress), and the standbys copy that record.
//   - Every copy keeps the WAL after that point (keepUnarchived).
//   - A new primary archives the segments that it has inherited (inherit.go).
//   - Another copy archives those that the new primary lacks, even after a rewind or a drop (spool.go).
//
// docs/rfc/0025-archive-and-backups.md explains why no two copies push different files under one name.

const (
	// progressFile is in a directory that backups omit, so restored data starts without it.
	progressFile = "pg_replslot/cairn-archive.json"
	readySuffix  = ".ready"
	doneSuffix   = ".done"
)

// archiveFailure matches what a failed archive_command has written to the server's log. Unlike the server's own lines,
// these lines do not start with a date.
var archiveFailure = regexp.MustCompile(`(?m)((?:^ *[a-zA-Z].*\n)+).*LOG: +archive command failed`)

// archiveProgress records how far the archive is complete.
type archiveProgress struct {
	// Timeline is that of the last primary that has archived all that it had inherited.
	Timeline shard.Epoch
	// Next is the start of a segment. The archive has the WAL before it, except for Gaps.
	Next  uint64
	Until time.Time    `json:",omitzero"` // when the segment before Next was completed
	Gaps  []archiveGap `json:",omitempty"`
	// InRepository is set if the archive is that of the section backup, and not that of a plain archive_command.
	InRepository bool `json:",omitempty"`
	// ArchivedTimeline is that of the primary's state. A standby may read the repository only a minute later.
	ArchivedTimeline shard.Epoch `json:",omitempty"`
}

// archiveGap is the range [From, To) of LSNs, which neither the archive nor the primary had.
type archiveGap struct {
	From, To uint64
	Found    time.Time
	// Foreign is set if the archive has another server's segments under the same names. No copy can fill such a gap.
	Foreign bool `json:",omitempty"`
}

// keeper keeps the archive of one copy complete. It outlasts the copy's tasks, and is safe for concurrent use.
type keeper struct {
	local     *instance
	preparing *semaphore.Weighted // serializes prepareRepository
	state     guarded[archiveState]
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

// archiveSettings are the decisions about the archive from which the server's parameters follow.
type archiveSettings struct {
	// accepted is the system identifier for which prepareRepository has succeeded. A primary archives nothing before
	// that, because some tools would overwrite the WAL of another database.
	accepted uint64
	permit   archivePermit
	budget   walBudget // only while the copy follows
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

// newKeeper returns the keeper of a copy's archive.
func newKeeper(in *instance) *keeper { return &keeper{local: in, preparing: semaphore.NewWeighted(1)} }

// archiverFailure returns why the server's own archiver fails, or "".
func (k *keeper) archiverFailure() string { return k.state.load().ready.failure }

// isInUse reports whether the agent has an archive to complete, and the server's archive_mode is not off.
func (k *keeper) isInUse() bool {
	return k.destination() != nil && k.state.load().archiver.Mode != "off"
}

// observeLeader records whether the primary of a standby archives to a repository. p is the primary's progress, or nil.
func (k *keeper) observeLeader(p *archiveProgress) {
	k.state.update(func(a *archiveState) { // a primary without the section cannot know that it should have one
		if k.local.repository() == nil || p != nil && p.InRepository {
			a.unusedSince = time.Time{}
		} else if a.unusedSince.IsZero() {
			a.unusedSince = time.Now()
		}
	})
}

// guarded is a value with a lock.
type guarded[T any] struct {
	mu    sync.Mutex
	value T
}

func (g *guarded[T]) load() T {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.value
}

func (g *guarded[T]) update(change func(*T)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	change(&g.value)
}

// destination returns the archive that the agent completes, or nil.
func (k *keeper) destination() backup.Archive {
	if repository := k.local.repository(); repository != nil {
		return repository
	}
	archiver := k.state.load().archiver
	if p := k.local.settings.Load().Parameters; archiver.Mode == "" || !k.local.state.Load().hasData() {
		archiver.Mode = cmp.Or(p["archive_mode"], archiver.Mode)
		archiver.Command = cmp.Or(p["archive_command"], archiver.Command)
	}
	archiver.Command = cmp.Or(k.local.settings.Load().plainArchiveCommand(), archiver.Command) // see archivePermit
	if archiver.Mode != "on" || archiver.Command == "" {
		return nil
	}
	return backup.PushOnly(archiver.Command, k.local.backupServer(k.local.server))
}

// setArchiveParameters adds the parameters for the archive to p.
func (in *instance) setArchiveParameters(p map[string]string, st *state) {
	if st.raisesWALKeepSize(p["wal_keep_size"]) {
		p["wal_keep_size"] = fmt.Sprint(st.KeepWALBytes>>20, "MB")
	}
	a := in.archiving.load()
	maps.Copy(p, a.budget.limits(p))
	if plain := in.settings.Load().plainArchiveCommand(); plain != "" {
		p["archive_command"] = a.permit.command(st, plain)
	}
	repository := in.repository()
	if repository == nil {
		return
	}
	p["archive_mode"], p["archive_library"] = "on", ""
	p["archive_command"] = a.permit.command(st, repository.ArchiveCommand())
	p["archive_timeout"] = cmp.Or(p["archive_timeout"], "60s")
	if st.Primary && !st.Released && a.accepted != st.SystemID {
		p["archive_command"] = "" // the server keeps its segments meanwhile
	}
}

// raisesWALKeepSize reports whether the unarchived WAL needs more than a value of wal_keep_size.
func (s *state) raisesWALKeepSize(value string) bool {
	return !s.Released && float64(s.KeepWALBytes) > parseWALSize(value)
}

// keepUnarchived makes the server keep the WAL from p.Next to end, and as much again for the time until the next call.
// The next upkeep applies the result.
func (k *keeper) keepUnarchived(p archiveProgress, end uint64) error {
	keep := uint64(minKeepWALBytes)
	for keep < 2*(end-min(p.Next, end)) {
		keep *= 2
	}
	return k.local.state.update(func(s *state) {
		if s.hasData() {
			s.KeepWALBytes = min(keep, k.local.machine.diskBytes/slotDiskDivisor)
		}
	})
}

// observeArchiver observes the server's archiver. It never waits for the repository.
func (k *keeper) observeArchiver(ctx context.Context, conn *pgx.Conn) error {
	stats, err := queryOne[archiverStats](ctx, conn, `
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
	} else if stats.Mode == "off" && k.local.repository() != nil && k.local.leadership.Load() != nil {
		ready.failure = "archive_mode is off until the primary restarts: run cairn shard transfer " +
			k.local.name() + " --to NODE"
	}
	k.state.update(func(a *archiveState) { a.archiver, a.ready = stats, ready })
	if stats.Mode == "on" && stats.Runs && k.destination() == nil {
		k.local.warnings.setf(topicArchive,
			"the agent cannot archive without a command, so a failover may leave a gap in the archive: "+
				"add the section backup to the agent's file")
	} else {
		k.local.warnings.clear(topicArchive)
	}
	if stats.Mode != "on" || k.destination() == nil {
		return errors.Join(os.RemoveAll(k.local.server.path(progressFile)), k.local.state.update(func(s *state) { s.KeepWALBytes = 0 }))
	} else if p, ok := k.local.wal.readProgress(); ok && stats.Runs {
		return k.keepUnarchived(p, k.local.observed.load().Held.Position.Offset)
	}
	return nil
}

// readyBacklog returns the files that wait for the archiver. The statistics do not count all failures, such as a
// missing program or a command that hangs, so an archiver also fails if it completes nothing for archiveOverdue.
func (k *keeper) readyBacklog(stats archiverStats) (b backlog) {
	for _, name := range k.local.wal.readyFiles() {
		status, err := os.Stat(k.local.wal.statusFile(name, readySuffix))
		if file, fileErr := os.Stat(k.local.server.path("pg_wal", name)); err == nil && fileErr == nil { // or it was just archived
			b.add(backlog{bytes: file.Size(), since: status.ModTime()})
		}
	}
	if b.bytes > 0 && (stats.Fails || min(time.Since(b.since), time.Since(stats.LastSuccess)) > archiveOverdue) {
		b.failure = "archive_command fails or hangs: see " + k.local.server.log
		tail, _ := k.local.server.readLogTail() // the reason is optional
		if all := archiveFailure.FindAllSubmatch(tail, -1); len(all) > 0 && stats.Fails {
			b.failure = fmt.Sprintf("archive_command fails: %s (see %s)",
				backup.Summarize(string(all[len(all)-1][1])), k.local.server.log)
		}
	}
	return b
}

func (b *backlog) add(other backlog) {
	if other.bytes > 0 && (b.bytes == 0 || other.since.Before(b.since)) {
		b.since = other.since
	}
	b.bytes, b.failure = b.bytes+other.bytes, cmp.Or(b.failure, other.failure)
}

// status returns shard.Status.Archive.
func (k *keeper) status() *shard.Archive {
	a := k.state.load()
	var all backlog
	for _, b := range []backlog{a.missing, a.ready, a.spooled} { // the agent's failures have the better explanation
		all.add(b)
	}
	if k.local.cfg.Backup == nil && !a.archiver.Runs && all.bytes == 0 {
		return nil
	}
	if k.local.leadership.Load() == nil && !a.unusedSince.IsZero() && time.Since(a.unusedSince) > unusedRepositoryAfter {
		all.add(backlog{failure: fmt.Sprintf("the primary does not archive to %s: "+
			"check that its agent's file has the section backup", k.local.repository())})
	}
	status := &shard.Archive{Until: a.until, PendingBytes: all.bytes, PendingSince: all.since, Failure: all.failure}
	if k.local.cfg.Backup.TakesBackups() {
		status.Repository = k.local.repository().String()
	}
	return status
}

// switchSegment completes the current segment of a primary, and returns the end of its last record. That segment has a
// commit, so a recovery to any earlier time can tell that it has reached its target.
func (k *keeper) switchSegment(ctx context.Context) (lsn uint64, _ error) {
	conn, err := k.local.dialer.connectWithLockTimeout(ctx)
	if err != nil {
		return 0, err
	}
	defer conn.Close(ctx)
	return switchSegmentOn(ctx, conn)
}

// switchSegmentOn is switchSegment for the primary at the other end of a session.
func switchSegmentOn(ctx context.Context, conn *pgx.Conn) (lsn uint64, err error) {
	if _, err := conn.Exec(ctx, "select pg_logical_emit_message(true, 'cairn', 'archive')"); err != nil {
		return 0, err
	}
	err = conn.QueryRow(ctx, "select (pg_switch_wal() - '0/0')::int8").Scan(&lsn)
	return lsn, err
}

// hasGapAfter reports whether a recovery that starts at an LSN would meet a gap.
func (p archiveProgress) hasGapAfter(lsn uint64) bool {
	return slices.ContainsFunc(p.Gaps, func(g archiveGap) bool { return lsn < g.To })
}

func (p archiveProgress) isInGap(lsn uint64) bool {
	return slices.ContainsFunc(p.Gaps, func(g archiveGap) bool { return g.From <= lsn && lsn < g.To })
}

func (d walDir) readProgress() (p archiveProgress, ok bool) {
	text, _ := os.ReadFile(d.server.path(progressFile)) // without the file, the next primary checks all its segments
	ok = json.Unmarshal(text, &p) == nil
	return p, ok
}

func (d walDir) writeProgress(p archiveProgress) error {
	text, err := json.Marshal(p)
	if err == nil {
		_, err = writeFile(d.server.path(progressFile), string(text)+"\n")
	}
	return err
}

// queryProgress returns the archiveProgress of another server, or nil.
func queryProgress(ctx context.Context, conn *pgx.Conn) (p *archiveProgress, err error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	err = conn.QueryRow(ctx, "select pg_read_file($1, 0, 1 << 20, true)::json", progressFile).Scan(&p)
	return p, err
}

func (d walDir) statusFile(name, suffix string) string {
	return d.server.path("pg_wal", "archive_status", name+suffix)
}

// readyFiles returns the names of the files in pg_wal that wait for the archiver, in order.
func (d walDir) readyFiles() (names []string) {
	paths, _ := filepath.Glob(d.statusFile("*", readySuffix)) // the pattern is valid
	for _, path := range paths {
		names = append(names, strings.TrimSuffix(filepath.Base(path), readySuffix))
	}
	return names
}

// archiving reports whether files wait for the archiver.
func (d walDir) archiving() bool { return len(d.readyFiles()) > 0 }

// wakeArchiver makes the archiver try again. After three failures, it would pause for a minute.
func (s server) wakeArchiver() { s.signalAll("archiver", syscall.SIGUSR1) }
