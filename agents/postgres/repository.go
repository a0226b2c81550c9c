package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/backup"
	"github.com/cairndb/cairn/shard"
)

var errNoRepository = errors.New("the agent's configuration file selects no backup tool: add the section backup")

// BackUp implements shard.Archiver.
func (a *Agent) BackUp(ctx context.Context, id shard.ID, e shard.Epoch, incremental bool) error {
	m, err := a.copyOf(id)
	if err != nil {
		return err
	}
	return m.archive.backUp(ctx, e, incremental)
}

// backUp takes a backup of the primary of epoch e.
func (k *keeper) backUp(ctx context.Context, e shard.Epoch, incremental bool) error {
	if !k.local.cfg.Backup.TakesBackups() {
		return errNoRepository
	}
	term := k.local.leadership.Load()
	if !term.isEstablishedAt(e) {
		return fmt.Errorf("the server does not lead at epoch %d", e)
	}
	leased, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	if err := poll(leased, func() (bool, error) { return k.permitArchiving(term) }); err != nil {
		return fmt.Errorf("wait for the primary's lease: %w", err)
	}
	if _, err := k.prepareRepository(ctx); err != nil {
		return err
	}
	conn, err := k.local.dialer.connect(ctx)
	if err != nil {
		return err
	}
	// pgBackRest refuses a server whose control file still has the previous timeline.
	if err := errors.Join(checkpointAfterPromotion(ctx, conn), conn.Close(ctx)); err != nil {
		return err
	}
	k.local.log.Info("taking a backup", "incremental", incremental)
	start := time.Now()
	if err := k.local.repository().BackUp(ctx, incremental); err != nil {
		return err
	}
	k.local.log.Info("the backup is complete", "took", time.Since(start).Round(time.Second))
	return nil
}

// ListBackups implements shard.Archiver.
func (a *Agent) ListBackups(ctx context.Context, id shard.ID) ([]shard.Backup, error) {
	m, err := a.copyOf(id)
	if err != nil {
		return nil, err
	}
	return m.archive.listBackups(ctx)
}

// listBackups returns the backups in the repository, and marks those that do not lead to the copy's data.
func (k *keeper) listBackups(ctx context.Context) (all []shard.Backup, _ error) {
	if !k.local.cfg.Backup.TakesBackups() {
		return nil, errNoRepository
	}
	info, err := k.readRepository(ctx)
	present := source{SystemID: k.local.state.Load().SystemID, Timeline: max(1, k.local.wal.newestHistory())}
	history, _ := os.ReadFile(k.local.server.path("pg_wal", historyName(present.Timeline))) // timeline 1 has none
	present.History = string(history)
	progress, _ := k.local.wal.readProgress()
	for _, b := range info.Backups {
		all = append(all, shard.Backup{
			Name:        b.Name,
			Incremental: b.Incremental,
			Started:     b.Started,
			Finished:    b.Finished,
			Bytes:       b.StoredBytes,
			Outdated: k.local.state.Load().hasData() && !present.descendsFrom(b) ||
				progress.hasGapAfter(uint64(b.StartLSN)),
		})
	}
	return all, err
}

// descendsFrom reports whether a backup is part of the server's history.
func (s source) descendsFrom(b backup.Backup) bool {
	return cmp.Or(b.SystemID, s.SystemID) == s.SystemID &&
		uint64(b.StopLSN) <= forkLSN(s.History, s.Timeline, shard.Epoch(b.Timeline))
}

// backupDir returns the directory for the files of the backup tool.
func (c *Config) backupDir() string { return filepath.Join(c.Directory, "backup") }

// repository returns the shard's repository, or nil if the configuration has none.
func (in *instance) repository() backup.Repository { return in.repositoryFor(in.server) }

// repositoryFor is like repository, for a server on another data directory.
func (in *instance) repositoryFor(s server) backup.Repository {
	cfg := in.cfg
	if cfg.Backup == nil {
		return nil
	}
	return cfg.Backup.Open(cfg.backupDir(), in.backupServer(s))
}

func (in *instance) backupServer(s server) backup.Server {
	return backup.Server{
		Group:     in.cfg.Group,
		Shard:     uint32(in.id),
		DataDir:   s.data,
		SocketDir: s.readPIDFile().socketDir,
		Port:      in.port,
		User:      in.account.superuser,
	}
}

func (k *keeper) readRepository(ctx context.Context) (backup.Info, error) {
	ctx, cancel := context.WithTimeout(ctx, repositoryTimeout)
	defer cancel()
	info, err := k.local.repository().Info(ctx)
	k.local.server.markFormerBackups(info.Backups)
	return info, err
}

// prepareRepository returns an error unless the repository accepts this copy's database. On a primary, it creates the
// database's first repository.
func (k *keeper) prepareRepository(ctx context.Context) (backup.Info, error) {
	ctx, cancel := context.WithTimeout(ctx, repositoryTimeout)
	defer cancel()
	if err := k.preparing.Acquire(ctx, 1); err != nil {
		return backup.Info{}, fmt.Errorf("%s does not answer: %w", k.local.repository(), err)
	}
	defer k.preparing.Release(1)
	repository, ours := k.local.repository(), k.local.state.Load().SystemID
	info, err := repository.Info(ctx)
	if len(info.IgnoredOptions) > 0 {
		k.local.warnings.setf(topicBackupOptions, "the backup tool ignores unknown options (%s): correct them, and restart the agent",
			strings.Join(info.IgnoredOptions, ", "))
	} else {
		k.local.warnings.clear(topicBackupOptions)
	}
	switch {
	case err != nil:
		return info, fmt.Errorf("cannot read the repository: %w", err)
	case k.local.server.wasUpgradedFrom(info.SystemID):
		if k.local.leadership.Load() != nil {
			if err := repository.Upgrade(ctx); err != nil {
				return info, fmt.Errorf("cannot prepare the repository for the new version: %w", err)
			}
		}
		info.SystemID, info.NewestSegment = ours, ""
		return info, k.acceptRepository(ctx, info)
	case info.SystemID != 0 && info.SystemID != ours:
		return info, fmt.Errorf("%s belongs to another database (system identifier %d, not %d): "+
			"restore that database, or name another repository under backup", repository, info.SystemID, ours)
	case !info.Missing:
		return info, k.acceptRepository(ctx, info)
	case k.local.leadership.Load() == nil:
		return info, fmt.Errorf("this node does not find %s: all nodes must share one repository", repository)
	}
	// A new repository in an empty mount point, or at a mistyped path, would take WAL that the real one then lacks.
	if progress, _ := k.local.wal.readProgress(); progress.InRepository {
		return info, fmt.Errorf("%s is missing, although the database has archived before: check the mount and the "+
			"agent's file, or start a new repository with pgbackrest stanza-create", repository)
	}
	if err := repository.Create(ctx); err != nil {
		return info, fmt.Errorf("cannot create the repository: %w", err)
	}
	k.local.log.Info("created the repository", "repository", repository.String())
	info.SystemID = ours
	return info, k.acceptRepository(ctx, info)
}

// acceptRepository lets the server archive, now or after its promotion.
func (k *keeper) acceptRepository(ctx context.Context, info backup.Info) error {
	ours := k.local.state.Load().SystemID
	if k.local.archiving.load().accepted == ours {
		return nil
	}
	if info.SystemID == 0 {
		if err := k.checkArchiveOwner(ctx, info.Backups); err != nil {
			return err
		}
	}
	k.local.archiving.update(func(a *archiveSettings) { a.accepted = ours })
	if k.local.leadership.Load() == nil {
		return nil
	}
	return k.local.reconfigure()
}

// checkArchiveOwner compares the system identifier in an archived segment, for a tool that reports none. It looks at
// the first segment of the last backup, or else at the segment with which every database starts.
func (k *keeper) checkArchiveOwner(ctx context.Context, backups []backup.Backup) error {
	b, err := k.local.wal.readBranch(1)
	if err != nil {
		return err
	}
	lsn := b.segmentBytes
	if n := len(backups); n > 0 {
		b.timeline, lsn = shard.Epoch(backups[n-1].Timeline), uint64(backups[n-1].StartLSN)
	}
	err = k.findArchived(ctx, k.local.repository(), b.segment(lsn))
	other, _ := errors.AsType[otherDatabase](err)
	if err != nil && !isAbsent(err) && !k.local.server.wasUpgradedFrom(other.found) {
		return fmt.Errorf("%w: correct the commands under backup", err)
	}
	return nil
}

// scratchPattern names the temporary directories in instance.dir.
const scratchPattern = "scratch-*"

// removeScratch deletes the temporary directories of an agent that was killed.
func (k *keeper) removeScratch() {
	dirs, _ := filepath.Glob(filepath.Join(k.local.dir, scratchPattern)) // the pattern is valid
	for _, dir := range dirs {
		_ = os.RemoveAll(dir) // it only takes space
	}
}

// findArchived returns nil if the archive has an intact segment or a history file of that name.
func (k *keeper) findArchived(ctx context.Context, archive backup.Archive, name string) error {
	return k.readArchived(ctx, archive, name, func(string) error { return nil })
}

// readArchived is like findArchived, and passes the path of a temporary copy of the file to read.
func (k *keeper) readArchived(
	ctx context.Context, archive backup.Archive, name string, read func(path string) error,
) error {
	ctx, cancel := context.WithTimeout(ctx, transferTimeout)
	defer cancel()
	dir, err := os.MkdirTemp(k.local.dir, scratchPattern)
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	path, id := filepath.Join(dir, name), k.local.state.Load().SystemID
	if err := archive.Fetch(ctx, name, path); err != nil {
		return err
	}
	if filepath.Ext(name) != ".history" && id != 0 {
		if err := checkSegment(path, id); err != nil {
			return err
		}
	}
	return read(path)
}

// isAbsent reports whether an error of findArchived is final: the archive has no intact file, or can never be asked.
func isAbsent(err error) bool {
	return errors.Is(err, backup.ErrNotFound) || errors.Is(err, errDamagedSegment) ||
		errors.Is(err, errors.ErrUnsupported)
}

// pushUnlessArchived archives a file that the archive lacks. pgBackRest cannot fetch without a data directory, so a
// copy that has none also pushes after an error. Such a copy has only complete segments, which never conflict.
func (k *keeper) pushUnlessArchived(ctx context.Context, archive backup.Archive, path string) error {
	name := filepath.Base(path)
	if err := k.findArchived(ctx, archive, name); err == nil || !isAbsent(err) && k.local.state.Load().Phase != absent {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, transferTimeout)
	defer cancel()
	if err := archive.Push(ctx, path); err != nil {
		return fmt.Errorf("cannot archive %s: %w", name, err)
	}
	k.local.log.Info("archived a file of a former primary", "file", name)
	return nil
}
