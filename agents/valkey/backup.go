package valkey

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/agents/valkey/internal/repository"
	"github.com/cairndb/cairn/agents/valkey/internal/tool"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Backups
//
// A backup is a snapshot that the primary saves while it holds its lease. docs/reference/valkey-backups.md has the
// reasons. This file takes and lists backups, restore.go restores them, and drill.go tests them.

// backupFile is the second name that a snapshot has in supervisor.Server.DataDir while it is uploaded.
const backupFile = "uploading.rdb"

// repositoryFile, in supervisor.Server.Dir, names the repository in which this copy or its leader has seen backups.
const repositoryFile = "repository"

var errNoRepository = errors.New("the agent's file names no repository: add the section backup")

// backups implements shard.Archiver, shard.Driller and the steps of shard.Replacer. It is safe for concurrent use.
type backups struct {
	machine  *machine
	storage  *supervisor.Storage
	driverOf func(shard.ID) *driver

	// uploading admits one backup at a time. Cairn does the same, but does not count the backup that ends a restore.
	uploading *semaphore.Weighted
	restores  *jobs[shard.Progress]
	drills    *jobs[shard.DrillAnswer]
}

// newBackups deletes the temporary files of an agent that was killed.
func newBackups(m *machine, storage *supervisor.Storage, driverOf func(shard.ID) *driver) *backups {
	for _, dir := range m.cfg.DataDirs() {
		_ = disk.RemoveFile(filepath.Join(dir, backupFile)) // the next backup tries again
		parent := filepath.Dir(datadir.RealPath(dir))
		names, _ := fs.Glob(os.DirFS(parent), drillScratch+".*") // the pattern is valid
		for _, name := range names {
			_ = datadir.RemoveScratch(filepath.Join(parent, name)) // it only takes space
		}
	}
	return &backups{
		machine:   m,
		storage:   storage,
		driverOf:  driverOf,
		uploading: semaphore.NewWeighted(1),
		restores:  newJobs[shard.Progress](restorePatience),
		drills:    newJobs[shard.DrillAnswer](drillPatience),
	}
}

// BackUp implements shard.Archiver. Each backup is a full one.
func (b *backups) BackUp(ctx context.Context, id shard.ID, e shard.Epoch, _ bool) error {
	r, err := b.open(ctx, b.machine.cfg.Backup, id)
	if err != nil {
		return err
	}
	if _, err := b.backUp(ctx, r, id, e); err != nil {
		return err
	}
	if err := r.Expire(ctx); err != nil {
		return fmt.Errorf("the backup is complete, but older ones cannot be deleted: %w", err)
	}
	return nil
}

// ListBackups implements shard.Archiver. The backups are outdated while the repository belongs to another group.
func (b *backups) ListBackups(ctx context.Context, id shard.ID) (all []shard.Backup, _ error) {
	r, err := b.open(ctx, b.machine.cfg.Backup, id)
	if err != nil {
		return nil, err
	}
	catalog, err := b.list(ctx, r, id)
	isForeign := b.isForeign(catalog, id)
	for _, backup := range catalog.Backups {
		all = append(all, shard.Backup{
			Name:     backup.Name,
			Started:  backup.Started,
			Finished: backup.Finished,
			Bytes:    backup.Bytes,
			Outdated: isForeign,
			Damaged:  backup.Damage != "",
		})
	}
	return all, err
}

// backUp adds a backup of the primary of epoch e to a repository, and returns its name.
func (b *backups) backUp(
	ctx context.Context, r *repository.Repository, id shard.ID, e shard.Epoch,
) (name string, _ error) {
	if err := b.uploading.Acquire(ctx, 1); err != nil {
		return "", err
	}
	defer b.uploading.Release(1)
	c, leads := b.storage.Assignment(id)
	if !leads || c.Epoch != e {
		return "", fmt.Errorf("the server does not lead at epoch %d", e)
	}
	d := b.driverOf(id)
	leasedAt := time.Now()
	checkLease := func() error {
		if c.HasLease() {
			leasedAt = time.Now()
		} else if time.Since(leasedAt) > c.FailoverAfter() {
			return errors.New("the server has lost its lease")
		}
		return nil
	}
	err := tasks.RunWatched(ctx, tasks.Tick, checkLease, func(ctx context.Context) error {
		return keepDiskFree(ctx, d.server.DataDir, func(ctx context.Context) (err error) {
			name, err = b.saveAndUpload(ctx, r, d, c)
			return err
		})
	})
	if err == nil {
		d.server.Log.Info("the backup is complete", "name", name)
		b.rememberRepository(ctx, r, id)
	}
	return name, err
}

func (b *backups) saveAndUpload(
	ctx context.Context, r *repository.Repository, d *driver, c shard.Copy,
) (name string, _ error) {
	manifest := repository.Manifest{GroupID: c.GroupID, Shards: d.record.Load().Shards, Started: time.Now()}
	catalog, err := b.list(ctx, r, c.ID)
	if err != nil {
		return "", err
	}
	if b.isForeign(catalog, c.ID) && catalog.Newest().Name != d.record.Load().Continues {
		return "", fmt.Errorf("%s has the backups of another group: restore them, or name another repository", r)
	}
	path := filepath.Join(d.server.DataDir, backupFile)
	defer disk.RemoveFile(path)
	if err := d.saveForBackup(ctx, path, &manifest); err != nil {
		return "", err
	}
	return r.Add(ctx, catalog, path, manifest, func() error { // a successor may have added backups since the listing
		return tasks.Poll(ctx, func() (bool, error) { return c.HasLease(), nil })
	})
}

// list reads the catalog of the group's own repository. It fails if all backups have disappeared, because new ones
// would then hide a volume that is not mounted.
func (b *backups) list(ctx context.Context, r *repository.Repository, id shard.ID) (repository.Catalog, error) {
	dir := b.machine.cfg.serverDir(id)
	known := knownRepository(dir)
	catalog, err := r.List(ctx)
	if len(catalog.Backups) > 0 {
		b.rememberRepository(ctx, r, id)
	} else if err == nil && known == r.String() {
		return catalog, fmt.Errorf("%s has lost all its backups: check the mount, or start again by deleting %s",
			r, filepath.Join(dir, repositoryFile))
	}
	return catalog, err
}

// rememberRepository records that a repository has backups, and announces that to the followers.
func (b *backups) rememberRepository(ctx context.Context, r *repository.Repository, id shard.ID) {
	path := filepath.Join(b.machine.cfg.serverDir(id), repositoryFile)
	_, _ = disk.WriteFile(path, r.String()) // the node may have no copy, and a full disk must not hide the backups
	if d := b.driverOf(id); d != nil {
		ctx, cancel := context.WithTimeout(ctx, peerTimeout)
		defer cancel()
		_ = d.announce(ctx, nil /* a */) // the next listing tries again
	}
}

// knownRepository returns the content of the repositoryFile in a directory, or "" if the copy knows of no backup.
func knownRepository(dir string) string {
	text, _ := os.ReadFile(filepath.Join(dir, repositoryFile))
	return string(text)
}

// isForeign reports whether a repository is known to belong to another group, or to a former one of the same name.
func (b *backups) isForeign(catalog repository.Catalog, id shard.ID) bool {
	c, _ := b.storage.Assignment(id)
	newest := catalog.Newest()
	return newest != nil && c.GroupID != 0 && newest.GroupID != c.GroupID
}

// open returns a shard's part of the repository in a section of the agent's file, which may be nil.
func (b *backups) open(ctx context.Context, section *repository.Config, id shard.ID) (*repository.Repository, error) {
	if section == nil {
		return nil, errNoRepository
	}
	secrets, err := b.machine.cfg.readSecrets()
	if err != nil {
		return nil, err
	}
	return section.Open(ctx, b.machine.cfg.repositoryName(id), secrets, tool.Run)
}

// keepDiskFree runs work, and cancels it with the cause errDiskFills before it can fill the disk of a directory.
func keepDiskFree(ctx context.Context, dir string, work func(context.Context) error) error {
	measure := func() []disk.Space { return disk.Measure([]string{dir}, disk.CloneReserve) }
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() { // nothing waits for it, because the disk may hang
		if disk.Guard(ctx, measure) != "" {
			cancel(errDiskFills)
		}
	}()
	err := work(ctx)
	if err != nil && errors.Is(context.Cause(ctx), errDiskFills) {
		return fmt.Errorf("%w of %s: make room", errDiskFills, dir)
	}
	return err
}

var errDiskFills = errors.New("the snapshot would fill the disk")

// storeSecrets stores those of the group's secrets that a repository needs. The checks of cairn join read them too.
func (c *Config) storeSecrets(secrets map[string]string) error {
	if c.source() == nil {
		return nil
	}
	needed := maps.Clone(secrets)
	maps.DeleteFunc(needed, func(name, _ string) bool {
		return name != profile.SecretPassphrase && name != profile.SecretS3Key && name != profile.SecretS3Secret
	})
	text, err := json.Marshal(needed)
	if err != nil {
		return err
	}
	_, err = disk.WriteFile(c.secretsFile(), string(text))
	return err
}

// readSecrets returns the result of storeSecrets, or nothing if the node has sent no secrets yet.
func (c *Config) readSecrets() (secrets map[string]string, _ error) {
	text, err := os.ReadFile(c.secretsFile())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	if json.Unmarshal(text, &secrets) != nil { // the error could quote a secret
		return nil, fmt.Errorf("%s is damaged", c.secretsFile())
	}
	return secrets, nil
}

func (c *Config) secretsFile() string { return filepath.Join(c.Directory, "repository-secrets.json") }

// source returns the repository that a restore reads, or nil.
func (c *Config) source() *repository.Config {
	if c.RestoreFrom != nil {
		return c.RestoreFrom
	}
	return c.Backup
}

// repositoryName returns the name of a shard's directory in a repository.
func (c *Config) repositoryName(id shard.ID) string { return fmt.Sprintf("%s-%d", c.Group, id) }

// validateRepositories returns the problems of the sections backup and restore_from.
func (c *Config) validateRepositories() error {
	var errs []error
	for key, section := range map[string]*repository.Config{"backup": c.Backup, "restore_from": c.RestoreFrom} {
		if section != nil && section.Validate() != nil {
			errs = append(errs, fmt.Errorf("%s: %w", key, section.Validate()))
		}
	}
	if c.RestoreFrom != nil && c.RestoreFrom.Keep != 0 {
		errs = append(errs, errors.New("restore_from: keep has no effect, because the agent only reads: remove it"))
	}
	if c.RestoreFrom != nil && c.Backup != nil {
		errs = append(errs, errors.New("restore_from: a group with the section backup restores from that: remove one"))
	}
	return errors.Join(errs...)
}
