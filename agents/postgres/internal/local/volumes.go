package local

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

// Further volumes
//
// The WAL and the tablespaces of a copy may be on other volumes than its data directory. If only such a volume is
// rolled back, the stamp in the data directory still vouches for the copy, although the copy lacks commits or has
// outdated pages. So each of these volumes gets every stamp before the data directory does.
//
// Invariant: the stamp of a volume is missing, or includes the stamp of the data directory.

// volumeStampPrefix starts the name of an empty directory, which ends with the stamp. DROP TABLESPACE removes such a
// directory, but would fail at a file. PostgreSQL's tools copy no name that starts with pgsql_tmp.
const volumeStampPrefix = "pgsql_tmp.cairn-stamp-"

// volumes are the directories of a server that are outside its data directory.
type volumes []string

func volumesOf(s server.Server) volumes {
	dirs := s.TablespaceDirs()
	var data, wal syscall.Stat_t
	target, _ := os.Readlink(s.Path("pg_wal")) // usually there is no link
	if target != "" {
		dirs = append(dirs, s.Resolve(target))
	} else if syscall.Stat(s.Data, &data) == nil && syscall.Stat(s.Path("pg_wal"), &wal) == nil && data.Dev != wal.Dev {
		dirs = append(dirs, s.Path("pg_wal"))
	}
	return dirs
}

// advance gives each volume the stamp that follows that of the data directory, durably. It fails if check does, because
// it would otherwise vouch for an older volume, or leave a missing one behind.
func (all volumes) advance(data, stamp shard.Stamp) error {
	if err := all.check(data); err != nil {
		return err
	}
	for _, dir := range all {
		path := filepath.Join(dir, fmt.Sprintf("%s%016x", volumeStampPrefix, uint64(stamp)))
		previous, _, err := readVolumeStamp(dir)
		switch {
		case err != nil || previous == path:
		case previous == "":
			err = os.Mkdir(path, 0o700)
		default:
			err = os.Rename(previous, path)
		}
		if err == nil {
			err = supervisor.SyncDir(dir)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// check returns a refusal if a volume is missing, or is older than a data directory with the given stamp.
func (all volumes) check(data shard.Stamp) error {
	for _, dir := range all {
		path, stamp, err := readVolumeStamp(dir)
		switch {
		case errors.Is(err, fs.ErrNotExist):
			return supervisor.Refuse("%s is missing: mount its disk, or run cairn shard rebuild", dir)
		case err != nil:
			return err
		case path != "" && !stamp.Includes(data):
			return supervisor.Refuse("%s is older than the data directory, as if it was restored from a snapshot: "+
				"mount the right disk, or run cairn shard rebuild", dir)
		}
	}
	return nil
}

// readVolumeStamp returns the stamp in a directory and its path, or "" if there is none.
func readVolumeStamp(dir string) (path string, _ shard.Stamp, _ error) {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		digits, isStamp := strings.CutPrefix(e.Name(), volumeStampPrefix)
		if stamp, err := strconv.ParseUint(digits, 16, 63); isStamp && err == nil {
			return filepath.Join(dir, e.Name()), shard.Stamp(stamp), nil
		}
	}
	return "", 0, err
}
