package local

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// The WAL directory
//
// With conf.Config.WALDirectory, pg_wal is a link to a subdirectory that belongs to one data directory:
//
//	data/pg_wal                  -> WAL_DIRECTORY/cairn-wal-SHARD-ID
//	data.cairn-kept-TIME/pg_wal  -> WAL_DIRECTORY/cairn-wal-SHARD-OTHER_ID
//
// initdb, clones, restores and upgrades all create an ordinary pg_wal, which moves before the server first starts. So
// none of them needs to know about the link. The subdirectory is deleted only together with its data directory.

const (
	walDirPrefix = "cairn-wal-"
	// walMarker tells the disk from its empty mount point. After its first use, the agent keeps a link to it.
	walMarker = ".cairn-wal"
	// movingWAL is the link to the unfinished copy of pg_wal, and then the former pg_wal. Backups and pg_rewind skip
	// names with this prefix.
	movingWAL = "pgsql_tmp.cairn-wal"
)

// placeWAL moves the pg_wal of a stopped server to the WAL directory, unless it is a link already. A crash leaves
// either the old directory or the link.
func (in *Instance) placeWAL() error {
	path, moving := in.server.Path("pg_wal"), in.server.Path(movingWAL)
	if err := in.Data().RemoveScratch(moving); err != nil {
		return err
	}
	info, err := os.Lstat(path)
	// The files of a delayed server are linked with those of its receiver.
	if err != nil || !info.IsDir() || in.machine.Cfg.WALDirectory == "" || in.State().Delayed {
		return err
	}
	if err := in.checkWALDisk(); err != nil {
		return err
	}
	target := filepath.Join(in.machine.Cfg.WALDirectory, fmt.Sprintf("%s%d-%s", walDirPrefix, in.id, rand.Text()[:8]))
	in.log.Info("moving the WAL", "to", target)
	if err := errors.Join(os.Symlink(target, moving), disk.SyncDir(in.server.Data)); err != nil {
		return err
	}
	if err := errors.Join(copyTree(path, target), disk.SyncDir(in.machine.Cfg.WALDirectory)); err != nil {
		return errors.Join(err, in.Data().RemoveScratch(moving))
	}
	if err := errors.Join(exchange(moving, path), disk.SyncDir(in.server.Data)); err != nil {
		return err
	}
	return datadir.RemoveScratch(moving)
}

// checkWALDisk refuses a WAL directory that is not the one that the agent has used before.
func (in *Instance) checkWALDisk() error {
	marker := filepath.Join(in.machine.Cfg.WALDirectory, walMarker)
	link := filepath.Join(in.machine.Cfg.Directory, walMarker)
	if used, _ := os.Readlink(link); used == marker { // there is no link before the first use
		if !disk.Exists(marker) {
			return fmt.Errorf("%s is missing: mount the disk of wal_directory, or create that file on a new disk",
				marker)
		}
		return nil
	}
	if _, err := disk.WriteFile(marker, ""); err != nil {
		return fmt.Errorf("wal_directory: %w: mount its disk, and run install -d -m 700 -o %s %s", err,
			in.machine.Account.Superuser, backup.ShellWords(in.machine.Cfg.WALDirectory))
	}
	return errors.Join(disk.RemoveFile(link), os.Symlink(marker, link))
}

// copyTree copies a directory durably.
func copyTree(from, to string) error {
	if err := os.Mkdir(to, 0o700); err != nil {
		return err
	}
	if err := os.CopyFS(to, os.DirFS(from)); err != nil {
		return err
	}
	return filepath.WalkDir(to, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		return disk.SyncDir(path) // which syncs a file as well
	})
}

// walOf returns the directory to which placeWAL has moved, or is moving, the WAL of a data directory or of one of its
// siblings. It returns nothing if another of these directories has the same link, as a copied one does.
func (d *Directories) walOf(dir string) []string {
	link := filepath.Join(dir, "pg_wal")
	if filepath.Base(dir) == movingWAL {
		link = dir
	} else if strings.HasSuffix(dir, NewSuffix) || strings.HasSuffix(dir, StagedSuffix) {
		return nil // a backup tool has restored the link
	}
	target, _ := os.Readlink(link) // most directories have no link
	parent := filepath.Dir(d.server.RealPath())
	siblings, err := os.ReadDir(parent)
	if err != nil || !strings.HasPrefix(filepath.Base(target), walDirPrefix) {
		return nil
	}
	for _, e := range siblings {
		other := filepath.Join(parent, e.Name(), "pg_wal")
		if theirs, _ := os.Readlink(other); theirs == target && other != link {
			return nil
		}
	}
	return []string{target}
}
