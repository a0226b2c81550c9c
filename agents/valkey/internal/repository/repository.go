// Package repository keeps the snapshots of a shard in a directory or an object store. rclone encrypts and moves all
// files, so no data passes through the agent.
//
// A backup is two files, which never change:
//
//	valkey-0/000017_20260301-020000.rdb.bin    the snapshot
//	valkey-0/000017_20260301-020000.json.bin   its manifest
//
// The manifest is written last, after the snapshot has been read back, and is deleted first. So an interrupted upload
// or deletion leaves no backup that is listed.
package repository

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// sha256Digits is the length of a checksum in hexadecimal.
const sha256Digits = 64

// exitNoDirectory is the exit code of rclone for a directory that does not exist.
const exitNoDirectory = 3

// Repository has the backups of one shard. It is safe for concurrent use, but only one caller may add backups.
type Repository struct {
	url       string
	name      string // of the shard's directory
	directory string // empty for an object store
	keep      int
	env       []string
	run       Runner
}

// String returns the place of the backups, without secrets.
func (r *Repository) String() string { return r.name + " in " + r.url }

// CheckExists returns an error if the repository is a directory that does not exist, which usually means that its
// volume is not mounted. Only CheckWrite creates that directory.
func (r *Repository) CheckExists(ctx context.Context) error {
	if r.directory == "" {
		return nil
	}
	_, err := r.rclone(ctx, "lsf", "repository:")
	if isNoDirectory(err) {
		return fmt.Errorf("%s does not exist on this machine: mount its volume, or create it", r.directory)
	}
	return err
}

// HasBackups reports whether the repository has a manifest. It does not need the right passphrase.
func (r *Repository) HasBackups(ctx context.Context) (bool, error) {
	files, err := r.listFiles(ctx)
	return len(newCatalog(files, "" /* manifests */).Backups) > 0, err
}

// List reads the catalog. It fails if there are manifests, and none of them can be read.
func (r *Repository) List(ctx context.Context) (Catalog, error) {
	files, err := r.listFiles(ctx)
	if err != nil || len(files) == 0 {
		return Catalog{}, err
	}
	manifests, err := r.rclone(ctx, "cat", "--max-depth=1", "--include=*"+manifestSuffix, r.path(""))
	if err != nil { // one damaged file must not hide the other backups
		manifests = r.readEach(ctx, files)
	}
	c := newCatalog(files, manifests)
	switch {
	case ctx.Err() != nil:
		return Catalog{}, ctx.Err()
	case len(c.Backups) > 0 && c.Newest() == nil:
		return Catalog{}, errors.Join(fmt.Errorf("no manifest of %s can be read: check that the secret "+
			"backup-passphrase is the one with which they were written", r), err)
	}
	return c, nil
}

// Add uploads a snapshot as the backup that follows those in the catalog, and returns its name. It sets the name, the
// end, the size and the checksum in the manifest. It calls confirm last, and adds no backup if that fails.
func (r *Repository) Add(
	ctx context.Context, c Catalog, snapshot string, m Manifest, confirm func() error,
) (name string, _ error) {
	if err := r.delete(ctx, c.unfinished()); err != nil {
		return "", err
	}
	info, err := os.Stat(snapshot)
	if err != nil {
		return "", err
	}
	m.Name = nameOf(c.nextNumber(), m.Started)
	m.Bytes = info.Size()
	m.SHA256, err = r.checksum(ctx, snapshot)
	if err != nil {
		return "", err
	}
	if err := r.upload(ctx, snapshot, m.Name+snapshotSuffix); err != nil {
		return "", err
	}
	if err := r.verify(ctx, r.path(m.Name+snapshotSuffix), m); err != nil {
		return "", fmt.Errorf("read the uploaded snapshot back: %w", err)
	}
	if err := confirm(); err != nil {
		return "", err
	}
	m.Started = m.Started.UTC().Truncate(time.Second)
	m.Finished = time.Now().UTC().Truncate(time.Second).Add(time.Second)
	return m.Name, r.uploadManifest(ctx, m, snapshot+manifestSuffix)
}

// Expire deletes the backups that Config.Keep does not ask for.
func (r *Repository) Expire(ctx context.Context) error {
	c, err := r.List(ctx)
	if err != nil {
		return err
	}
	return r.delete(ctx, c.expired(r.keep))
}

// Fetch downloads the snapshot of a backup to a file, syncs it, and verifies its checksum.
func (r *Repository) Fetch(ctx context.Context, b Backup, path string) error {
	if _, err := r.rclone(ctx, "copyto", r.path(b.Name+snapshotSuffix), path); err != nil {
		return err
	}
	return errors.Join(os.Chmod(path, 0o600), syncFile(path), r.verify(ctx, path, b.Manifest))
}

// CheckWrite creates and deletes a file. It creates the directories that are missing.
func (r *Repository) CheckWrite(ctx context.Context) error {
	name := "cairn-probe-" + rand.Text()
	if _, err := r.rclone(ctx, "touch", r.path(name)); err != nil {
		return err
	}
	return r.delete(ctx, []string{name})
}

func (r *Repository) listFiles(ctx context.Context) ([]file, error) {
	listing, err := r.rclone(ctx, "lsf", "--files-only", "--format=ps", r.path(""))
	if isNoDirectory(err) {
		return nil, r.CheckExists(ctx)
	}
	return parseListing(listing), err
}

func isNoDirectory(err error) bool {
	exit, ok := errors.AsType[*exec.ExitError](err)
	return ok && exit.ExitCode() == exitNoDirectory
}

// readEach returns those manifests that can be read.
func (r *Repository) readEach(ctx context.Context, files []file) string {
	var manifests []string
	for _, f := range files {
		if f.isManifest() {
			text, _ := r.rclone(ctx, "cat", r.path(f.name)) // the backup then counts as damaged
			manifests = append(manifests, text)
		}
	}
	return strings.Join(manifests, "\n")
}

// uploadManifest uses a temporary file at the path scratch.
func (r *Repository) uploadManifest(ctx context.Context, m Manifest, scratch string) error {
	text, err := json.Marshal(m)
	if err != nil {
		return err
	}
	defer disk.RemoveFile(scratch)
	if err := os.WriteFile(scratch, append(text, '\n'), 0o600); err != nil {
		return err
	}
	return r.upload(ctx, scratch, m.Name+manifestSuffix)
}

// upload stores a file durably. rclone syncs nothing that it writes to a directory.
func (r *Repository) upload(ctx context.Context, from, name string) error {
	if _, err := r.rclone(ctx, "copyto", "--no-check-dest", from, r.path(name)); err != nil || r.directory == "" {
		return err
	}
	dir := filepath.Join(r.directory, r.name)
	return errors.Join(syncFile(filepath.Join(dir, name+".bin")), disk.SyncDir(dir), disk.SyncDir(r.directory))
}

// verify reads a local or remote snapshot, and compares it with its manifest.
func (r *Repository) verify(ctx context.Context, path string, m Manifest) error {
	sum, err := r.checksum(ctx, path)
	if err == nil && sum != m.SHA256 {
		return fmt.Errorf("the snapshot has the SHA-256 %s instead of %s", sum, m.SHA256)
	}
	return err
}

func (r *Repository) checksum(ctx context.Context, path string) (string, error) {
	out, err := r.rclone(ctx, "hashsum", "sha256", "--download", path)
	sum, _, _ := strings.Cut(out, " ")
	if err == nil && len(sum) != sha256Digits {
		return "", fmt.Errorf("%s has printed no checksum of %s", Program, path)
	}
	return sum, err
}

func (r *Repository) delete(ctx context.Context, names []string) error {
	for _, name := range names {
		if _, err := r.rclone(ctx, "deletefile", r.path(name)); err != nil {
			return err
		}
	}
	return nil
}

func (r *Repository) rclone(ctx context.Context, args ...string) (string, error) {
	return r.run(ctx, r.env, Program, args...)
}

func (r *Repository) path(name string) string { return "repository:" + r.name + "/" + name }

func syncFile(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}
