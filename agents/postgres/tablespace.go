package postgres

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/google/renameio/v2"

	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
)

// Tablespaces
//
// A tablespace is a link in pg_tblspc to a location, which belongs to the administrator. The copy's files are in one
// subdirectory of the location, the version directory. Whatever the agent does with a data directory, it does with its
// version directories:
//
//	data.cairn-new     LOCATION/SHARD.cairn-new/PG_15_202209061
//	data               LOCATION/PG_15_202209061
//	data.cairn-old     LOCATION/SHARD.cairn-old/PG_15_202209061
//
// state.Tablespaces lists these directories, so that they are known after the data directory was deleted. The agent
// deletes nothing else in a location, and never creates a location, because a missing location may be a volume that is
// not mounted.

// directories are the data directory of a copy, its siblings such as data.cairn-new, and their version directories.
type directories struct {
	id      shard.ID
	server  server
	state   *store[state]
	account *account
	log     *slog.Logger
}

// tablespace is a tablespace of the leader.
type tablespace struct {
	OID                        uint32
	Name, Location, VersionDir string

	local string // the location on this machine; it differs if an adopted standby has mapped it
}

// tablespaceLink is an entry of pg_tblspc.
type tablespaceLink struct{ path, location string }

// tablespaceLinks returns the links in pg_tblspc. It leaves out the tablespaces that are inside the data directory.
func (s server) tablespaceLinks() (links []tablespaceLink) {
	entries, _ := os.ReadDir(s.path("pg_tblspc")) // there may be no data
	for _, e := range entries {
		path := s.path("pg_tblspc", e.Name())
		if location, err := os.Readlink(path); err == nil && filepath.IsAbs(location) {
			links = append(links, tablespaceLink{path, filepath.Clean(location)})
		}
	}
	return links
}

// versionDir returns the name of the server's subdirectory in each location. The catalog version is the third field of
// pg_control in every version.
func (s server) versionDir() string {
	major, _ := os.ReadFile(s.path("PG_VERSION")) // if these files are missing, the result matches no directory
	control, _ := os.ReadFile(s.path("global", "pg_control"))
	catalog := binary.NativeEndian.Uint32(append(control, make([]byte, 16)...)[12:])
	return fmt.Sprintf("PG_%s_%d", strings.TrimSpace(string(major)), catalog)
}

// tablespaceDirs returns the version directories to which the data directory links.
func (s server) tablespaceDirs() (dirs []string) {
	for _, l := range s.tablespaceLinks() {
		dirs = append(dirs, filepath.Join(l.location, s.versionDir()))
	}
	return dirs
}

// sharesTablespace reports whether the version directory dir is in use by another server on this machine.
func (s server) sharesTablespace(dir string) bool {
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
		return err == nil && !same(cwd, s.data) && same(theirs, dir)
	})
}

// ownedDirs splits state.Tablespaces. The separator is NUL, the only byte that a path cannot contain.
func (s *state) ownedDirs() []string {
	return strings.FieldsFunc(s.Tablespaces, func(r rune) bool { return r == 0 })
}

func (s *state) setOwnedDirs(dirs []string) {
	slices.Sort(dirs)
	s.Tablespaces = strings.Join(slices.Compact(dirs), "\x00")
}

// recordOwnedDir adds a directory to state.Tablespaces.
func (d *directories) recordOwnedDir(dir string) error {
	return d.state.update(func(s *state) { s.setOwnedDirs(append(s.ownedDirs(), dir)) })
}

func isVersionDir(dir string) bool { return strings.HasPrefix(filepath.Base(dir), "PG_") }

// recordLinkedTablespaces keeps state.Tablespaces up to date while a server creates and drops tablespaces. An entry
// stays for as long as its directory exists, because the links disappear first if the data directory is deleted.
func (d *directories) recordLinkedTablespaces() error {
	before := d.state.Load()
	dirs := append(before.ownedDirs(), d.server.tablespaceDirs()...)
	dirs = slices.DeleteFunc(dirs, func(dir string) bool { return !exists(dir) })
	return d.state.update(func(s *state) {
		if s.Phase == whole && s.Tablespaces == before.Tablespaces && !d.dataIsGone() {
			s.setOwnedDirs(dirs)
		}
	})
}

// removeOwned deletes the directories of state.Tablespaces that match, unless another server uses them.
func (d *directories) removeOwned(matches func(dir string) bool) error {
	var kept []string
	for _, dir := range d.state.Load().ownedDirs() {
		if !matches(dir) {
			kept = append(kept, dir)
		} else if d.server.sharesTablespace(dir) {
			d.log.Warn("keeping a tablespace that another server uses", "path", dir)
		} else if err := os.RemoveAll(dir); err != nil {
			return err
		}
	}
	return d.state.update(func(s *state) { s.setOwnedDirs(kept) })
}

// removeSibling deletes the sibling of the data directory with the given suffix, such as data.cairn-old, and its
// tablespaces.
func (d *directories) removeSibling(suffix string) error {
	return errors.Join(os.RemoveAll(d.server.realPath()+suffix),
		d.removeOwned(func(dir string) bool { return strings.HasSuffix(dir, suffix) }))
}

// siblingDir returns the directory in a location that corresponds to the data directory with a suffix. For example,
// data.cairn-new has its version directory in LOCATION/SHARD.cairn-new.
func (d *directories) siblingDir(location, suffix string) string {
	return filepath.Join(location, fmt.Sprint(d.id, suffix))
}

// placeTablespaces returns the leader's tablespaces, or refuses if this machine has no place for one of them.
func (r *rebuilder) placeTablespaces(ctx context.Context) ([]tablespace, error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	all, err := queryAll[tablespace](ctx, r.leader.session.conn, `
		select oid, spcname, pg_tablespace_location(oid), `+sqlVersionDir+` from pg_tablespace
		where pg_tablespace_location(oid) like '/%' order by oid`)
	for i := range all {
		t := &all[i]
		t.local = t.Location
		for _, l := range r.local.server.tablespaceLinks() {
			if filepath.Base(l.path) == strconv.Itoa(int(t.OID)) && !strings.HasSuffix(l.location, oldSuffix) {
				t.local = l.location
			}
		}
		if err := r.local.dirs.checkPlace("tablespace "+t.Name, t.local, t.VersionDir); err != nil {
			return nil, err
		}
	}
	return all, err
}

// checkPlace refuses a location in which this copy cannot have a version directory. subject names the tablespace.
func (d *directories) checkPlace(subject, location, version string) error {
	owned := append(d.state.Load().ownedDirs(), d.server.tablespaceDirs()...)
	var file syscall.Stat_t
	switch dir := filepath.Join(location, version); {
	case syscall.Stat(location, &file) != nil || int(file.Uid) != os.Geteuid():
		return refuse("%s needs the directory %s on this machine: create or mount it, for the user %s",
			subject, location, d.account.superuser)
	case d.server.sharesTablespace(dir):
		return refuse("%s needs %s, which another server on this machine uses", subject, dir)
	case !isEmpty(dir) && !slices.Contains(owned, dir):
		return refuse("%s needs %s, which has files of another copy: move it away", subject, dir)
	}
	return nil
}

// sqlVersionDir is server.versionDir in SQL.
const sqlVersionDir = `(select format('PG_%s_%s',
	current_setting('server_version_num')::int / 10000, catalog_version_no)
	from pg_control_system())`

// stageTablespaces returns the options with which pg_basebackup writes the tablespaces beside the present ones.
func (d *directories) stageTablespaces(all []tablespace) (options []string, _ error) {
	escape := strings.NewReplacer("=", `\=`).Replace
	for _, t := range all {
		dir := d.siblingDir(t.local, newSuffix)
		if err := errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o700), d.recordOwnedDir(dir)); err != nil {
			return nil, err
		}
		options = append(options, "--tablespace-mapping="+escape(t.Location)+"="+escape(dir))
	}
	return options, nil
}

// keepNothing is the suffix that makes vacateTablespaces delete all version directories.
const keepNothing = ""

// vacateTablespaces clears the version directories of a stopped server out of their locations. Unless suffix is
// keepNothing, the directories that pg_tblspc links to are moved to their siblingDir, and the data directory stays
// usable. All other version directories of the copy are deleted.
func (d *directories) vacateTablespaces(suffix string) error {
	version := d.server.versionDir()
	for _, l := range d.server.tablespaceLinks() {
		dir, aside := filepath.Join(l.location, version), d.siblingDir(l.location, suffix)
		var err error
		switch {
		case suffix != keepNothing && strings.HasSuffix(l.location, suffix): // an interrupted call has moved it
		case !exists(dir) && !exists(filepath.Join(aside, version)):
		case strings.HasSuffix(l.location, oldSuffix) || d.server.sharesTablespace(dir):
		case suffix == keepNothing:
			err = d.recordOwnedDir(dir)
		case suffix == oldSuffix:
			err = errors.Join(os.MkdirAll(aside, 0o700), d.recordOwnedDir(aside), l.move(version, aside))
		default:
			err = errors.Join(os.MkdirAll(aside, 0o700), l.move(version, aside))
		}
		if err != nil {
			return err
		}
	}
	return d.removeOwned(isVersionDir)
}

// installTablespaces moves the tablespaces of the sibling with the given suffix to their locations, after
// vacateTablespaces.
func (d *directories) installTablespaces(next server, suffix string) error {
	version := next.versionDir()
	for _, l := range next.tablespaceLinks() {
		if !strings.HasSuffix(l.location, suffix) { // it is in its place, as when it was created during a clone
			continue
		}
		location := filepath.Dir(l.location)
		if err := d.recordOwnedDir(filepath.Join(location, version)); err != nil {
			return err
		}
		if err := errors.Join(l.move(version, location), os.Remove(l.location)); err != nil {
			return err
		}
	}
	return nil
}

// move moves the version directory to another location on the same file system, durably. It completes a move that a
// crash has interrupted.
func (l tablespaceLink) move(version, location string) error {
	if from, to := filepath.Join(l.location, version), filepath.Join(location, version); exists(from) || !exists(to) {
		if err := os.Remove(to); err != nil && !errors.Is(err, fs.ErrNotExist) { // succeeds only if it is empty
			return err
		}
		if err := os.Rename(from, to); err != nil {
			return err
		}
	}
	return errors.Join(platform.SyncDir(location), renameio.Symlink(location, l.path),
		platform.SyncDir(filepath.Dir(l.path)))
}
