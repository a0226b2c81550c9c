package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// OldSuffix marks data that was proven to be redundant, until RemoveScratch deletes it.
const OldSuffix = scratchInfix + "old"

// Config describes the data directory of a copy.
type Config struct {
	Shard shard.ID
	// Path is the data directory. It may be missing, or a symbolic link.
	Path string
	// StateDir has the agent's own files for the copy.
	StateDir string
	Log      *slog.Logger

	// The remaining fields are optional.

	// LabelFile is the path of the label within the data directory. The database's tools must not copy that file from
	// one server to another. The default is .cairn-label.
	LabelFile string
	// Parts returns the directories on other volumes that belong to a data directory and to no other, such as its log.
	// It must read them from the links in that directory. They are measured and deleted together with it.
	Parts func(dir string) []string
	// BeforeMove is called before the data directory gets a suffix. It must be able to continue after a crash.
	BeforeMove func(suffix string) error
	// InUse reports whether a server runs on kept data, which is then not deleted.
	InUse func(dir string) bool
	// OtherKept lists further places in which the agent keeps data.
	OtherKept []KeptPlace
}

// Dir is the data directory of a copy, and the data that was set aside from it. It is the only means by which an agent
// deletes data. ListKept, DeleteKept and the methods that only read are safe for concurrent use.
type Dir struct {
	cfg     Config
	written tasks.Guarded[Label] // the label that the agent has last written, or zero
}

// New reads what the agent remembers about a data directory. It does not touch the directory, whose volume may hang.
func New(cfg Config) *Dir {
	if cfg.LabelFile == "" {
		cfg.LabelFile = ".cairn-label"
	}
	d := &Dir{cfg: cfg}
	d.remember(readLabel(d.writtenFile()))
	return d
}

// RealPath resolves the symbolic links of a path, also if the directory to which they lead is missing.
func RealPath(path string) string {
	if dir, err := filepath.EvalSymlinks(path); err == nil {
		return dir
	}
	dir := path
	if target, err := os.Readlink(path); err == nil {
		dir = filepath.Clean(target)
		if !filepath.IsAbs(target) {
			dir = filepath.Join(filepath.Dir(path), target)
		}
	}
	parent, err := filepath.EvalSymlinks(filepath.Dir(dir))
	if err != nil {
		return dir
	}
	return filepath.Join(parent, filepath.Base(dir))
}

// HasFiles reports whether the directory has any file besides its label. A directory that cannot be read has files.
// The answer says nothing about a volume that is not mounted.
func (d *Dir) HasFiles() bool {
	dir := RealPath(d.cfg.Path)
	return hasFiles(dir, filepath.Join(dir, d.cfg.LabelFile))
}

// Discard deletes the data of a stopped server if the proof holds, and sets it aside otherwise. It returns the path of
// the data that it has kept, or "".
func (d *Dir) Discard(proof Proof) (kept string, _ error) {
	kept, err := d.Vacate(proof)
	if err != nil {
		return kept, err
	}
	return kept, d.RemoveScratch(RealPath(d.cfg.Path) + OldSuffix)
}

// Vacate is like Discard, but leaves redundant data under the name with OldSuffix. That is quick, whatever its size.
func (d *Dir) Vacate(proof Proof) (kept string, _ error) {
	dir := RealPath(d.cfg.Path)
	if !d.HasFiles() { // the directory itself stays, because a volume may yet be mounted on it
		return "", errors.Join(d.ForgetLabel(), disk.RemoveFile(d.labelFile()), removeEmptyDirsIn(dir))
	}
	if err := d.RemoveScratch(dir + OldSuffix); err != nil {
		return "", err
	}
	if doubt := d.Check(proof); doubt != nil {
		return d.SetAside(d.KeptSuffix(), doubt.Error())
	}
	d.cfg.Log.Info("discarding redundant data", "path", dir)
	err := d.move(dir, OldSuffix)
	if errors.Is(err, syscall.EBUSY) || errors.Is(err, syscall.ENOSPC) { // a mount point, or a full disk
		return "", errors.Join(d.removeInPlace(dir), d.ForgetLabel())
	}
	return "", err
}

// SetAside keeps the data of a stopped server under a suffix from KeptSuffix. It returns the new path, or "" if the
// directory has no files.
func (d *Dir) SetAside(suffix, reason string) (kept string, _ error) {
	assert.That(IsKept(suffix), "data is set aside under a name that is not listed")
	if !d.HasFiles() {
		return "", d.ForgetLabel()
	}
	dir := RealPath(d.cfg.Path)
	if err := d.move(dir, suffix); errors.Is(err, syscall.EBUSY) {
		return "", tasks.Refuse("%s must be kept, because %s, but a mount point cannot be renamed: "+
			"move its files away, and use a directory below the mount point", dir, reason)
	} else if err != nil {
		return "", err
	}
	d.cfg.Log.Warn("set data aside", "path", dir+suffix, "reason", reason)
	return dir + suffix, nil
}

// Install renames a directory on the same volume to the data directory. It fails if that has any entry.
func (d *Dir) Install(from string) error {
	dir := RealPath(d.cfg.Path)
	if err := disk.RemoveFile(dir); err != nil {
		return err
	}
	if err := os.Rename(from, dir); err != nil {
		return err
	}
	return disk.SyncDir(filepath.Dir(dir))
}

// RemoveScratch is like the function RemoveScratch, and also deletes the parts of the directory.
func (d *Dir) RemoveScratch(dir string) error {
	if err := checkScratch(dir); err != nil {
		return err
	}
	return d.removeWithParts(dir)
}

// RemoveStateFiles deletes the plain files and the sockets in StateDir after a Discard, and then that directory if it
// is empty.
func (d *Dir) RemoveStateFiles() error {
	entries, err := os.ReadDir(d.cfg.StateDir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	for _, e := range entries {
		if !e.IsDir() && e.Type() != fs.ModeSymlink {
			err = errors.Join(err, disk.RemoveFile(filepath.Join(d.cfg.StateDir, e.Name())))
		}
	}
	_ = syscall.Rmdir(d.cfg.StateDir) // it may have kept data, or be a mount point
	return err
}

// move gives the data directory a suffix, durably.
func (d *Dir) move(dir, suffix string) error {
	if d.cfg.BeforeMove != nil {
		if err := d.cfg.BeforeMove(suffix); err != nil {
			return err
		}
	}
	if err := os.Rename(dir, dir+suffix); err != nil {
		return err
	}
	if _, err := os.Readlink(d.cfg.Path); err == nil { // a link without a target would look like a missing volume
		_ = os.Mkdir(dir, 0o700) // if this fails, the next start of a server reports the link
	}
	return errors.Join(disk.SyncDir(filepath.Dir(dir)), d.ForgetLabel())
}

// removeWithParts deletes a directory. Its parts go first, because only the directory knows them.
func (d *Dir) removeWithParts(dir string) error {
	return removeAll(append(d.partsOf(dir), dir))
}

// removeInPlace empties the data directory. The label goes last, so that an interrupted call can be repeated.
func (d *Dir) removeInPlace(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	paths := d.partsOf(dir)
	var last []string
	for _, e := range entries {
		switch path := filepath.Join(dir, e.Name()); e.Name() {
		case lostAndFound:
		case d.cfg.LabelFile, filepath.Dir(d.cfg.LabelFile):
			last = append(last, path)
		default:
			paths = append(paths, path)
		}
	}
	return removeAll(append(paths, last...))
}

func (d *Dir) partsOf(dir string) []string {
	if d.cfg.Parts == nil {
		return nil
	}
	return d.cfg.Parts(dir)
}

func removeAll(paths []string) error {
	for _, path := range paths {
		if err := os.RemoveAll(path); err != nil {
			return fmt.Errorf("delete %s: %w", path, err)
		}
	}
	return nil
}
