package server

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/google/renameio/v2"

	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// TablespaceLink is an entry of pg_tblspc.
type TablespaceLink struct{ Path, Location string }

// SQLVersionDir is Server.VersionDir in SQL.
const SQLVersionDir = `(select format('PG_%s_%s',
	current_setting('server_version_num')::int / 10000, catalog_version_no)
	from pg_control_system())`

// TablespaceLinks returns the links in pg_tblspc. It leaves out the tablespaces that are inside the data directory.
func (s Server) TablespaceLinks() (links []TablespaceLink) {
	entries, _ := os.ReadDir(s.Path("pg_tblspc")) // there may be no data
	for _, e := range entries {
		path := s.Path("pg_tblspc", e.Name())
		if location, err := os.Readlink(path); err == nil && filepath.IsAbs(location) {
			links = append(links, TablespaceLink{path, filepath.Clean(location)})
		}
	}
	return links
}

// VersionDir returns the name of the server's subdirectory in each location. The catalog version is the third field of
// pg_control in every version.
func (s Server) VersionDir() string {
	major, _ := os.ReadFile(s.Path("PG_VERSION")) // if these files are missing, the result matches no directory
	control, _ := os.ReadFile(s.Path("global", "pg_control"))
	catalog := binary.NativeEndian.Uint32(append(control, make([]byte, 16)...)[12:])
	return fmt.Sprintf("PG_%s_%d", strings.TrimSpace(string(major)), catalog)
}

// TablespaceDirs returns the version directories to which the data directory links.
func (s Server) TablespaceDirs() (dirs []string) {
	for _, l := range s.TablespaceLinks() {
		dirs = append(dirs, filepath.Join(l.Location, s.VersionDir()))
	}
	return dirs
}

// SharesTablespace reports whether the version directory dir is in use by another server on this machine.
func (s Server) SharesTablespace(dir string) bool {
	same := func(a, b string) bool {
		x, errX := os.Stat(a)
		y, errY := os.Stat(b)
		return errX == nil && errY == nil && os.SameFile(x, y)
	}
	links, _ := filepath.Glob("/proc/[0-9]*/cwd/pg_tblspc/*") // the pattern is valid
	return slices.ContainsFunc(links, func(link string) bool {
		cwd := filepath.Dir(filepath.Dir(link))
		location, err := os.Readlink(link)
		theirs := filepath.Join(filepath.Dir(cwd), "root", location, filepath.Base(dir)) // it may be in a container
		return err == nil && !same(cwd, s.Data) && same(theirs, dir)
	})
}

// Move moves the version directory to another location on the same file system, durably. It completes a move that a
// crash has interrupted.
func (l TablespaceLink) Move(version, location string) error {
	from, to := filepath.Join(l.Location, version), filepath.Join(location, version)
	if disk.Exists(from) || !disk.Exists(to) {
		if err := disk.RemoveFile(to); err != nil { // succeeds only if it is empty
			return err
		}
		if err := os.Rename(from, to); err != nil {
			return err
		}
	}
	return errors.Join(disk.SyncDir(location), renameio.Symlink(location, l.Path),
		disk.SyncDir(filepath.Dir(l.Path)))
}
