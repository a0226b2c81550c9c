package archive

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// ErrNoRepository means that the agent cannot take or read backups.
var ErrNoRepository = errors.New("the agent's configuration file selects no backup tool: add the section backup")

// BackUp takes a backup of the primary of epoch e, or of one of its standbys.
func (k *Keeper) BackUp(ctx context.Context, e shard.Epoch, incremental bool) error {
	if !k.local.Config().Backup.TakesBackups() {
		return ErrNoRepository
	}
	term := k.local.Leadership()
	if !term.IsEstablishedAt(e) {
		return fmt.Errorf("the server does not lead at epoch %d", e)
	}
	leased, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	if err := tasks.Poll(leased, func() (bool, error) { return k.permitArchiving(term) }); err != nil {
		return fmt.Errorf("wait for the primary's lease: %w", err)
	}
	before, err := k.prepareRepository(ctx)
	if err != nil {
		return err
	}
	if k.state.Load().archiver.Mode == "off" { // Barman would list a backup whose WAL is never archived
		return errors.New("archive_mode is off until the primary restarts: see cairn status")
	}
	start := time.Now()
	incremental = incremental && !hasDamagedChain(before.Backups)
	if err := k.backUpAnyCopy(ctx, *term.Members.Load(), incremental); err != nil {
		return err
	}
	k.local.Log().Info("the backup is complete", "took", time.Since(start).Round(time.Second))
	return k.concludeBackup(ctx, before.Backups)
}

// hasDamagedChain reports whether an incremental backup would depend on a damaged one. backups is sorted by age.
func hasDamagedChain(backups []backup.Backup) bool {
	for _, b := range slices.Backward(backups) {
		if b.Damaged || !b.Incremental {
			return b.Damaged
		}
	}
	return false
}

// concludeBackup looks at what the tool has added to the backups from before. Only an intact backup lets older ones
// expire, and the tool's exit code does not tell whether there is one.
func (k *Keeper) concludeBackup(ctx context.Context, before []backup.Backup) error {
	after, err := k.ReadRepository(ctx)
	if err != nil {
		return fmt.Errorf("cannot read the repository after the backup: %w", err)
	}
	added := slices.DeleteFunc(after.Backups, func(b backup.Backup) bool {
		return slices.ContainsFunc(before, func(old backup.Backup) bool { return old.Name == b.Name })
	})
	if len(added) == 0 {
		return errors.New("the tool has reported success, but the repository does not list the backup")
	}
	if newest := added[len(added)-1]; newest.Damaged {
		return k.explainDamagedBackup(ctx, newest.Name)
	}
	if err := k.local.Repository().Expire(ctx); err != nil {
		return fmt.Errorf("the backup is complete, but older ones cannot be deleted: %w", err)
	}
	return nil
}

// backUpAnyCopy backs up a standby if it can, and otherwise the primary c.
func (k *Keeper) backUpAnyCopy(ctx context.Context, c shard.Copy, incremental bool) error {
	if k.local.Config().Backup.BacksUpStandbys() {
		err := k.backUpStandby(ctx, c)
		if err == nil || ctx.Err() != nil {
			return err
		}
		k.local.Log().Info("not backing up a standby", "reason", err)
	}
	if err := k.refuseDamagedCopy(ctx); err != nil {
		return err
	}
	conn, err := k.local.Dialer().Connect(ctx)
	if err != nil {
		return err
	}
	// pgBackRest refuses a server whose control file still has the previous timeline.
	if err := errors.Join(session.CheckpointAfterPromotion(ctx, conn), conn.Close(ctx)); err != nil {
		return err
	}
	k.local.Log().Info("taking a backup", "incremental", incremental)
	return k.local.Repository().BackUp(ctx, incremental)
}

// ListBackups returns the backups in the repository, and marks those that do not lead to the copy's data.
func (k *Keeper) ListBackups(ctx context.Context) (all []shard.Backup, _ error) {
	if !k.local.Config().Backup.TakesBackups() {
		return nil, ErrNoRepository
	}
	info, err := k.ReadRepository(ctx)
	present := wal.Source{SystemID: k.local.State().SystemID, Timeline: max(1, k.local.WAL().NewestHistory())}
	history, _ := os.ReadFile(k.local.Server().Path("pg_wal", wal.HistoryName(present.Timeline))) // timeline 1 has none
	present.History = string(history)
	progress, _ := k.local.WAL().ReadProgress()
	for _, b := range info.Backups {
		all = append(all, shard.Backup{
			Name:        b.Name,
			Incremental: b.Incremental,
			Started:     b.Started,
			Finished:    b.Finished,
			Bytes:       b.StoredBytes,
			Damaged:     b.Damaged,
			Outdated: k.local.State().HasData() && !present.DescendsFrom(b) ||
				progress.HasGapAfter(uint64(b.StartLSN)),
		})
	}
	return all, err
}

// ReadRepository lists the backups. The configuration must have a repository.
func (k *Keeper) ReadRepository(ctx context.Context) (backup.Info, error) {
	ctx, cancel := context.WithTimeout(ctx, RepositoryTimeout)
	defer cancel()
	info, err := k.local.Repository().Info(ctx)
	k.local.Server().MarkFormerBackups(info.Backups)
	return info, err
}

// prepareRepository returns an error unless the repository accepts this copy's database. On a primary, it creates the
// database's first repository.
func (k *Keeper) prepareRepository(ctx context.Context) (backup.Info, error) {
	ctx, cancel := context.WithTimeout(ctx, RepositoryTimeout)
	defer cancel()
	if err := k.preparing.Acquire(ctx, 1); err != nil {
		return backup.Info{}, fmt.Errorf("%s does not answer: %w", k.local.Repository(), err)
	}
	defer k.preparing.Release(1)
	repository, ours := k.local.Repository(), k.local.State().SystemID
	info, err := repository.Info(ctx)
	if len(info.IgnoredOptions) > 0 {
		k.local.Warnings().Setf(local.TopicBackupOptions,
			"the backup tool ignores unknown options (%s): correct them in the agent's file, and restart the agent",
			strings.Join(info.IgnoredOptions, ", "))
	} else if len(info.UnsafeOptions) > 0 {
		k.local.Warnings().Setf(local.TopicBackupOptions,
			"the agent ignores %s, which would leave gaps in the archive: "+
				"remove it from the agent's file, and restart the agent",
			strings.Join(info.UnsafeOptions, ", "))
	} else {
		k.local.Warnings().Clear(local.TopicBackupOptions)
	}
	switch {
	case err != nil:
		return info, fmt.Errorf("cannot read the repository: %w", err)
	case k.local.Server().WasUpgradedFrom(info.SystemID):
		if k.local.Leadership() != nil {
			if err := repository.Upgrade(ctx); err != nil {
				return info, fmt.Errorf("cannot prepare the repository for the new version: %w", err)
			}
		}
		info.SystemID = ours
		info.NewestSegment = ""
		return info, k.acceptRepository(ctx, info)
	case info.SystemID != 0 && info.SystemID != ours:
		return info, fmt.Errorf("%s belongs to another database (system identifier %d, not %d): "+
			"restore that database, or name another repository under backup", repository, info.SystemID, ours)
	case !info.Missing:
		return info, k.acceptRepository(ctx, info)
	case k.local.Leadership() == nil:
		return info, fmt.Errorf("this node does not find %s: all nodes must share one repository", repository)
	}
	// A new repository in an empty mount point, or at a mistyped path, would take WAL that the real one then lacks.
	if progress, _ := k.local.WAL().ReadProgress(); progress.InRepository {
		return info, fmt.Errorf("%s is missing, although the database has archived before: check the mount and the "+
			"agent's file, or start a new repository with pgbackrest stanza-create", repository)
	}
	if err := repository.Create(ctx); err != nil {
		return info, fmt.Errorf("cannot create the repository: %w", err)
	}
	k.local.Log().Info("created the repository", "repository", repository.String())
	info.SystemID = ours
	return info, k.acceptRepository(ctx, info)
}

// acceptRepository lets the server archive, now or after its promotion.
func (k *Keeper) acceptRepository(ctx context.Context, info backup.Info) error {
	ours := k.local.State().SystemID
	if k.local.Archiving().Accepted == ours {
		return nil
	}
	if info.SystemID == 0 {
		if err := k.checkArchiveOwner(ctx, info.Backups); err != nil {
			return err
		}
	}
	k.local.AcceptRepository(ours)
	if k.local.Leadership() == nil {
		return nil
	}
	return k.local.Reconfigure()
}

// checkArchiveOwner compares the system identifier in an archived segment, for a tool that reports none. It looks at
// the first segment of the last backup, or else at the segment with which every database starts.
func (k *Keeper) checkArchiveOwner(ctx context.Context, backups []backup.Backup) error {
	b, err := k.local.WAL().ReadBranch(1)
	if err != nil {
		return err
	}
	lsn := b.SegmentBytes
	if n := len(backups); n > 0 {
		b.Timeline = shard.Epoch(backups[n-1].Timeline)
		lsn = uint64(backups[n-1].StartLSN)
	}
	err = k.FindArchived(ctx, k.local.Repository(), b.Segment(lsn))
	other, _ := errors.AsType[wal.OtherDatabase](err)
	if err != nil && !isAbsent(err) && !k.local.Server().WasUpgradedFrom(other.Found) {
		return fmt.Errorf("%w: correct the section backup", err)
	}
	return nil
}

// scratchName starts the names of the temporary directories in local.Instance.Dir.
const scratchName = "archive"

// RemoveScratch deletes the temporary directories of an agent that was killed.
func (k *Keeper) RemoveScratch() {
	dirs, _ := filepath.Glob(filepath.Join(k.local.Dir(), scratchName+".*")) // the pattern is valid
	for _, dir := range dirs {
		_ = datadir.RemoveScratch(dir) // it only takes space
	}
}

// FindArchived returns nil if the archive has an intact segment or a history file of that name.
func (k *Keeper) FindArchived(ctx context.Context, archive backup.Archive, name string) error {
	return k.readArchived(ctx, archive, name, func(string) error { return nil })
}

// readArchived is like FindArchived, and passes the path of a temporary copy of the file to read.
func (k *Keeper) readArchived(
	ctx context.Context, archive backup.Archive, name string, read func(path string) error,
) error {
	ctx, cancel := context.WithTimeout(ctx, TransferTimeout)
	defer cancel()
	dir, err := datadir.MakeScratch(k.local.Dir(), scratchName)
	if err != nil {
		return err
	}
	defer datadir.RemoveScratch(dir)
	path, id := filepath.Join(dir, name), k.local.State().SystemID
	if err := archive.Fetch(ctx, name, path); err != nil {
		return err
	}
	if filepath.Ext(name) != ".history" && id != 0 {
		if err := wal.CheckSegment(path, id); err != nil {
			return err
		}
	}
	return read(path)
}

// isAbsent reports whether an error of FindArchived is final: the archive has no intact file, or can never be asked.
func isAbsent(err error) bool {
	return errors.Is(err, backup.ErrNotFound) || errors.Is(err, wal.ErrDamagedSegment) ||
		errors.Is(err, errors.ErrUnsupported)
}

// pushUnlessArchived archives a file that the archive lacks. pgBackRest cannot fetch without a data directory, so a
// copy that has none also pushes after an error. Such a copy has only complete segments, which never conflict.
func (k *Keeper) pushUnlessArchived(ctx context.Context, archive backup.Archive, path string) error {
	name := filepath.Base(path)
	err := k.FindArchived(ctx, archive, name)
	if err == nil || !isAbsent(err) && k.local.State().Phase != durable.Absent {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, TransferTimeout)
	defer cancel()
	if err := archive.Push(ctx, path); err != nil {
		return fmt.Errorf("cannot archive %s: %w", name, err)
	}
	k.local.Log().Info("archived a file of a former primary", "file", name)
	return nil
}
