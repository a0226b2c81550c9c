package local

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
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
// State.Tablespaces lists these directories, so that they are known after the data directory has disappeared. The
// agent touches nothing else in a location, and never creates a location, because a missing location may be a volume
// that is not mounted.

// Directories are the data directory of a copy, its siblings such as data.cairn-new, and their version directories.
type Directories struct {
	id       shard.ID
	server   server.Server
	data     *datadir.Dir
	stateDir string
	recorder *recorder
	account  *session.Account
	log      *slog.Logger
}

// Tablespace is a tablespace of the leader.
type Tablespace struct {
	OID                        uint32
	Name, Location, VersionDir string

	Local string `db:"-"` // the location on this machine; it differs if an adopted standby has mapped it
}

// RecordOwnedDir adds a directory to State.Tablespaces.
func (d *Directories) RecordOwnedDir(dir string) error {
	return d.recorder.record(durable.DirClaimed{Dir: dir})
}

// RecordLinkedTablespaces keeps State.Tablespaces up to date while a server creates and drops tablespaces. An entry
// stays for as long as its directory exists, because the links disappear first if the data directory is deleted.
func (d *Directories) RecordLinkedTablespaces() error {
	before := d.recorder.state()
	dirs := append(before.OwnedDirs(), d.server.TablespaceDirs()...)
	dirs = slices.DeleteFunc(dirs, func(dir string) bool { return !disk.Exists(dir) })
	if d.DataIsGone() {
		return nil
	}
	return d.recorder.record(durable.DirsListed{Before: before, Dirs: dirs})
}

// RemoveSibling deletes the scratch directory with the given suffix, such as data.cairn-old, and its tablespaces.
func (d *Directories) RemoveSibling(suffix string) error {
	if err := d.data.RemoveScratch(d.server.RealPath() + suffix); err != nil {
		return err
	}
	return d.release(func(dir string) bool { return strings.HasSuffix(dir, suffix) }, datadir.RemoveScratch)
}

// IsSiblingDir reports whether a directory is a result of SiblingDir.
func (d *Directories) IsSiblingDir(dir string) bool {
	return strings.HasPrefix(filepath.Base(dir), fmt.Sprint(d.id, ".cairn-"))
}

// SiblingDir returns the directory in a location that corresponds to the data directory with a suffix. For example,
// data.cairn-new has its version directory in LOCATION/SHARD.cairn-new.
func (d *Directories) SiblingDir(location, suffix string) string {
	return filepath.Join(location, fmt.Sprint(d.id, suffix))
}

// CheckPlace refuses a location in which this copy cannot have a version directory. subject names the tablespace.
func (d *Directories) CheckPlace(subject, location, version string) error {
	owned := append(d.recorder.state().OwnedDirs(), d.server.TablespaceDirs()...)
	var file syscall.Stat_t
	switch dir := filepath.Join(location, version); {
	case syscall.Stat(location, &file) != nil || int(file.Uid) != os.Geteuid():
		return tasks.Refuse("%s needs the directory %s on this machine: create or mount it, for the user %s",
			subject, location, d.account.Superuser)
	case d.server.SharesTablespace(dir):
		return tasks.Refuse("%s needs %s, which another server on this machine uses", subject, dir)
	case !disk.IsEmpty(dir) && !slices.Contains(owned, dir):
		return tasks.Refuse("%s needs %s, which has files of another copy: move it away", subject, dir)
	}
	return nil
}

// StageTablespaces returns the options with which pg_basebackup writes the tablespaces beside the present ones.
func (d *Directories) StageTablespaces(all []Tablespace) (options []string, _ error) {
	escape := strings.NewReplacer("=", `\=`).Replace
	for _, t := range all {
		dir := d.SiblingDir(t.Local, NewSuffix)
		if err := errors.Join(datadir.RemoveScratch(dir), os.Mkdir(dir, 0o700), d.RecordOwnedDir(dir)); err != nil {
			return nil, err
		}
		options = append(options, "--tablespace-mapping="+escape(t.Location)+"="+escape(dir))
	}
	return options, nil
}

// NewData returns the server on the directory to which initdb and clones write.
func (d *Directories) NewData() server.Server {
	return d.server.At(d.server.RealPath() + NewSuffix)
}

// NewDirs returns the directories to which a clone writes.
func (d *Directories) NewDirs() []string {
	isOther := func(dir string) bool { return !strings.HasSuffix(dir, NewSuffix) }
	return append(slices.DeleteFunc(slices.Clone(d.recorder.state().OwnedDirs()), isOther), d.NewData().Data)
}

// RemoveOldData deletes the data that a clone or an upgrade has replaced.
func (d *Directories) RemoveOldData() error { return d.RemoveSibling(datadir.OldSuffix) }

// RemoveNewData deletes what an unfinished initdb or clone has written.
func (d *Directories) RemoveNewData() error { return d.RemoveSibling(NewSuffix) }

// DataIsGone reports whether the state promises data that the directory does not have.
func (d *Directories) DataIsGone() bool {
	return d.recorder.state().HasData() && !disk.Exists(d.server.Path("PG_VERSION"))
}

// moveTablespaces moves the version directories of a stopped server from their locations to their SiblingDir. The data
// directory stays usable.
func (d *Directories) moveTablespaces(suffix string) error {
	version := d.server.VersionDir()
	for _, l := range d.server.TablespaceLinks() {
		dir, aside := filepath.Join(l.Location, version), d.SiblingDir(l.Location, suffix)
		var err error
		switch {
		case d.IsSiblingDir(l.Location): // an interrupted call has moved it
		case !disk.Exists(dir) && !disk.Exists(filepath.Join(aside, version)):
		case d.server.SharesTablespace(dir):
		case datadir.IsKept(suffix):
			err = errors.Join(os.MkdirAll(aside, 0o700), l.Move(version, aside))
		default:
			err = errors.Join(os.MkdirAll(aside, 0o700), d.RecordOwnedDir(aside), l.Move(version, aside))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// keepOrphans sets aside the version directories that remain after the data directory has gone. Nothing tells what they
// are worth: their data directory may be on a volume that is not mounted.
func (d *Directories) keepOrphans() error {
	isVersionDir := func(dir string) bool { return !d.IsSiblingDir(dir) }
	return d.release(isVersionDir, func(dir string) error {
		if !datadir.HasFiles(dir) {
			return datadir.RemoveEmptyDirs(dir)
		}
		suffix := d.data.KeptSuffix()
		location, version := filepath.Split(dir)
		aside, link := d.SiblingDir(location, suffix), filepath.Join(d.stateDir, keptTablespace+suffix)
		d.log.Warn("set data aside", "path", aside, "reason", "the data directory of this tablespace is missing")
		if err := errors.Join(os.Symlink(aside, link), disk.SyncDir(d.stateDir)); err != nil {
			return err
		}
		if err := os.Mkdir(aside, 0o700); err != nil {
			return errors.Join(err, disk.RemoveFile(link))
		}
		return errors.Join(os.Rename(dir, filepath.Join(aside, version)), disk.SyncDir(aside),
			disk.SyncDir(location))
	})
}

// release disposes of the directories of durable.State.Tablespaces that match, and forgets them. It leaves those alone
// that another server uses.
func (d *Directories) release(matches func(dir string) bool, dispose func(dir string) error) error {
	released := slices.DeleteFunc(d.recorder.state().OwnedDirs(), func(dir string) bool { return !matches(dir) })
	for _, dir := range released {
		if d.server.SharesTablespace(dir) {
			d.log.Warn("keeping a tablespace that another server uses", "path", dir)
		} else if err := dispose(dir); err != nil {
			return err
		}
	}
	return d.recorder.record(durable.DirsDisowned{Dirs: released})
}

// installTablespaces moves the tablespaces of the sibling with the given suffix to their locations.
func (d *Directories) installTablespaces(next server.Server, suffix string) error {
	version := next.VersionDir()
	for _, l := range next.TablespaceLinks() {
		if !strings.HasSuffix(l.Location, suffix) { // it is in its place, as when it was created during a clone
			continue
		}
		location := filepath.Dir(l.Location)
		if err := d.RecordOwnedDir(filepath.Join(location, version)); err != nil {
			return err
		}
		if err := errors.Join(l.Move(version, location), disk.RemoveFile(l.Location)); err != nil {
			return err
		}
	}
	return nil
}

// tablespacesOf returns the directories in the locations that belong only to a sibling of the data directory. A
// tablespace that has stayed in its location belongs to another server. The exception is staged data, which uses the
// version directory itself if the present data does not.
func (d *Directories) tablespacesOf(dir string) (parts []string) {
	sibling := d.server.At(dir)
	present := append(d.server.TablespaceDirs(), d.recorder.state().OwnedDirs()...)
	for _, l := range sibling.TablespaceLinks() {
		version := filepath.Join(l.Location, sibling.VersionDir())
		switch {
		case d.IsSiblingDir(l.Location):
			parts = append(parts, l.Location)
		case strings.HasSuffix(dir, StagedSuffix) && !slices.Contains(present, version) &&
			!sibling.SharesTablespace(version):
			parts = append(parts, version)
		}
	}
	return parts
}
