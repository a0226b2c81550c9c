package datadir

import (
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// recovered is an epoch after the first recovery of a shard.
const recovered shard.Epoch = 1<<40 + 1

// volumes are the directories of one copy. Its data has the file "table", and a log on another volume.
type volumes struct {
	*testing.T
	root, data, state string
}

func newVolumes(t *testing.T) volumes {
	root, err := filepath.EvalSymlinks(t.TempDir())
	v := volumes{T: t, root: root, data: filepath.Join(root, "disk/data"), state: filepath.Join(root, "state")}
	v.must(errors.Join(err, os.Mkdir(v.state, 0o700)))
	v.write("disk/data/table", "row")
	v.write("log/records", "log")
	v.must(os.Symlink(v.path("log"), v.path("disk/data/log")))
	return v
}

func (v volumes) must(err error) {
	v.Helper()
	if err != nil {
		v.Fatal(err)
	}
}

func (v volumes) path(name string) string { return filepath.Join(v.root, name) }

func (v volumes) write(name, content string) {
	v.Helper()
	v.must(os.MkdirAll(filepath.Dir(v.path(name)), 0o700))
	v.must(os.WriteFile(v.path(name), []byte(content), 0o600))
}

// open returns the data directory as an agent sees it that has just started.
func (v volumes) open() *Dir {
	return New(Config{
		Shard:    7,
		Path:     v.data,
		StateDir: v.state,
		Log:      slog.New(slog.DiscardHandler),
		Parts: func(dir string) []string {
			if target, err := os.Readlink(filepath.Join(dir, "log")); err == nil {
				return []string{target}
			}
			return nil
		},
	})
}

// snapshot returns a function that rolls a file back to its present content.
func (v volumes) snapshot(name string) (rollBack func()) {
	content, err := os.ReadFile(v.path(name))
	v.must(err)
	return func() { v.write(name, string(content)) }
}

// tables returns the directories that have the file "table".
func (v volumes) tables() (dirs []string) {
	v.must(filepath.WalkDir(v.root, func(path string, e fs.DirEntry, err error) error {
		if err == nil && e.Name() == "table" {
			dirs = append(dirs, filepath.Dir(path))
		}
		return err
	}))
	return dirs
}

func (v volumes) wantKept(d *Dir, want ...string) []shard.Kept {
	v.Helper()
	all, err := d.ListKept(v.Context())
	v.must(err)
	var got []string
	for _, k := range all {
		got = append(got, k.Location)
	}
	if !slices.Equal(got, want) {
		v.Fatalf("got the kept data %q, want %q", got, want)
	}
	return all
}

func TestDiscardDeletesOnlyWhatItsLabelProvesRedundant(t *testing.T) {
	const inside, outside = "disk/data/.cairn-label", "state/label.json"
	for _, c := range []struct {
		name     string
		history  func(volumes, *Dir)
		accepted shard.Epoch
		deleted  bool
	}{
		{"follower", func(_ volumes, d *Dir) { d.SetLabel(3, Redundant) }, 3, true},
		{"follower of an earlier epoch", func(_ volumes, d *Dir) { d.SetLabel(3, Redundant) }, 9, true},
		{"after a recovery", func(_ volumes, d *Dir) { d.SetLabel(recovered, Redundant) }, recovered, true},
		{"before a recovery", func(_ volumes, d *Dir) { d.SetLabel(3, Redundant) }, recovered, false},
		{"asynchronous leader", func(_ volumes, d *Dir) { d.SetLabel(3, Unique) }, 3, false},
		{"epoch that the state lacks", func(_ volumes, d *Dir) { d.SetLabel(4, Redundant) }, 3, false},
		{"no label", func(volumes, *Dir) {}, 3, false},
		{"claimed, but not examined", func(_ volumes, d *Dir) { d.Claim(3, false /* wasEmpty */) }, 3, false},
		{"filled by its server", func(_ volumes, d *Dir) { d.Claim(3, true /* wasEmpty */) }, 3, true},
		{"claimed again", func(_ volumes, d *Dir) {
			d.SetLabel(3, Redundant)
			d.Claim(4, false /* wasEmpty */)
		}, 4, true},
		{"damaged label", func(v volumes, d *Dir) {
			d.SetLabel(3, Redundant)
			v.write(inside, "{")
		}, 3, false},
		{"data rolled back", func(v volumes, d *Dir) {
			d.SetLabel(3, Redundant)
			defer v.snapshot(inside)()
			d.SetLabel(4, Redundant)
		}, 4, false},
		{"state rolled back", func(v volumes, d *Dir) {
			d.SetLabel(3, Redundant)
			defer v.snapshot(outside)()
			d.SetLabel(4, Redundant)
		}, 4, false},
		{"state lost", func(v volumes, d *Dir) {
			d.SetLabel(3, Redundant)
			v.must(os.Remove(v.path(outside)))
		}, 3, false},
		{"volume returns after a Discard without it", func(v volumes, d *Dir) {
			d.SetLabel(3, Redundant)
			v.must(os.Rename(v.path("disk"), v.path("away")))
			_, err := d.Discard(RedundantAt(3))
			v.must(errors.Join(err, os.Rename(v.path("away"), v.path("disk"))))
		}, 3, false},
		{"volume mounted over a new copy", func(v volumes, d *Dir) {
			d.SetLabel(3, Redundant)
			v.must(errors.Join(os.Rename(v.path("disk"), v.path("away")), os.MkdirAll(v.data, 0o700)))
			d.Claim(3, true /* wasEmpty */)
			v.must(errors.Join(os.RemoveAll(v.path("disk")), os.Rename(v.path("away"), v.path("disk"))))
		}, 3, false},
		{"label cannot be stored", func(v volumes, d *Dir) {
			d.SetLabel(3, Redundant)
			v.must(os.Rename(v.state, v.path("away")))
			d.SetLabel(3, Unique)
			v.must(os.Rename(v.path("away"), v.state))
		}, 3, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			v := newVolumes(t)
			c.history(v, v.open())
			d := v.open()
			kept, err := d.Discard(RedundantAt(c.accepted))
			v.must(err)
			if d.HasFiles() || disk.Exists(v.path("log")) == c.deleted {
				t.Errorf("got HasFiles = %t, and that the log exists: %t", d.HasFiles(), disk.Exists(v.path("log")))
			}
			if c.deleted {
				v.wantKept(d)
				if got := v.tables(); len(got) > 0 || kept != "" {
					t.Errorf("got the data in %q, and the kept path %q, want neither", got, kept)
				}
				return
			}
			v.wantKept(d, kept)
			if got := v.tables(); !slices.Equal(got, []string{kept}) {
				t.Errorf("got the data in %q, want it in %q", got, kept)
			}
		})
	}
}

// The agent has started before the volume with both its state and its data was mounted.
// The label has the longest possible name, so that its temporary file cannot be created, as on a full disk.
func TestLabelThatCannotBeReplacedProvesNothing(t *testing.T) {
	v, name := newVolumes(t), strings.Repeat("n", 255)
	const label = `{"id":"old","epoch":1,"worth":"redundant"}`
	v.write("disk/data/"+name, label)
	v.write("state/label.json", label)
	cfg := Config{Path: v.data, StateDir: v.state, LabelFile: name, Log: slog.New(slog.DiscardHandler)}
	v.must(New(cfg).Check(RedundantAt(2)))
	New(cfg).SetLabel(2, Unique)
	if New(cfg).Check(RedundantAt(2)) == nil {
		t.Error("the data still counts as redundant")
	}
}

func TestDiscardIgnoresStateThatAppearsAfterTheStart(t *testing.T) {
	v := newVolumes(t)
	early := v.open()
	v.open().SetLabel(3, Redundant)
	if kept, err := early.Discard(RedundantAt(3)); kept == "" || err != nil {
		t.Errorf("got the kept path %q and the error %v, want the data to be kept", kept, err)
	}
}

func TestDiscardLeavesEmptyMountPoint(t *testing.T) {
	v := newVolumes(t)
	v.data = v.path("mnt")
	v.must(errors.Join(os.MkdirAll(v.path("mnt/lost+found"), 0o700), os.MkdirAll(v.path("mnt/a/b"), 0o700)))
	d := v.open()
	d.Claim(3, true /* wasEmpty */)
	_, err := d.Discard(RedundantAt(3))
	v.must(err)
	v.wantKept(d)
	if got, _ := filepath.Glob(v.path("mnt/*")); !slices.Equal(got, []string{v.path("mnt/lost+found")}) {
		t.Errorf("got the entries %q, want only lost+found", got)
	}
}

func TestDataBehindLinkStaysOnItsVolume(t *testing.T) {
	for _, worth := range []Worth{Redundant, Unique} {
		v := newVolumes(t)
		v.data = v.path("state/data")
		v.must(os.Symlink("../disk/data", v.data))
		d := v.open()
		d.SetLabel(3, worth)
		kept, err := d.Discard(RedundantAt(3))
		v.must(errors.Join(err, d.RemoveStateFiles()))
		if got := len(v.tables()) == 1 && strings.HasPrefix(kept, v.path("disk/")); got != (worth == Unique) {
			t.Errorf("%s data: got it in %q", worth, v.tables())
		}
		if !disk.Exists(v.data) || d.HasFiles() {
			t.Errorf("%s data: the link does not lead to an empty directory", worth)
		}
	}
}

func TestDiscardContinuesAfterCrash(t *testing.T) {
	v := newVolumes(t)
	d := v.open()
	d.SetLabel(3, Redundant)
	_, err := d.Vacate(RedundantAt(3))
	v.must(errors.Join(err, os.Remove(v.data+OldSuffix+"/.cairn-label")))

	d = v.open()
	_, err = d.Discard(RedundantAt(3))
	v.must(err)
	v.wantKept(d)
	if got := v.tables(); len(got) > 0 || disk.Exists(v.path("log")) {
		t.Errorf("got the data in %q, want it to be deleted with its log", got)
	}
}

func TestInstallRefusesDirectoryWithFiles(t *testing.T) {
	v := newVolumes(t)
	v.write("disk/data.cairn-new/clone", "")
	d := v.open()
	if err := d.Install(v.data + ".cairn-new"); err == nil {
		t.Fatal("Install has replaced a directory with files")
	}
	_, err := d.Vacate(RedundantAt(3))
	v.must(errors.Join(err, d.Install(v.data+".cairn-new")))
	if !disk.Exists(v.path("disk/data/clone")) {
		t.Error("the new data is not in the data directory")
	}
}

func TestKeptDataIsDeletedOnlyByItsName(t *testing.T) {
	v := newVolumes(t)
	d := v.open()
	first, err := d.SetAside(d.KeptSuffix(), "test")
	v.must(err)
	second, err := d.KeepRecords(func(dir string) error { return os.WriteFile(dir+"/tail", []byte("x"), 0o600) })
	v.must(err)
	if _, err := d.KeepRecords(func(string) error { return fs.ErrInvalid }); !errors.Is(err, fs.ErrInvalid) {
		t.Errorf("got the error %v, want that of save", err)
	}
	all := v.wantKept(d, first, second)
	if all[0].Bytes != int64(len("row")+len("log")) || all[0].Shard != 7 || all[0].Name == all[1].Name {
		t.Errorf("got %+v, want two names for shard 7, and the size of the table and the log", all)
	}
	if RemoveScratch(first) == nil || d.RemoveScratch(first) == nil || disk.RemoveFile(first) == nil {
		t.Error("kept data was deleted as scratch, or as a file")
	}
	d.cfg.InUse = func(dir string) bool { return dir == second }
	if d.DeleteKept(all[1].Name) == nil {
		t.Error("data was deleted on which a server runs")
	}
	v.must(errors.Join(d.DeleteKept(".."), d.DeleteKept(all[0].Name)))
	v.wantKept(d, second)
	if disk.Exists(v.path("log")) {
		t.Error("the log of the deleted data remains")
	}
}

func TestRemoveScratchRefusesOtherDirectories(t *testing.T) {
	v := newVolumes(t)
	if RemoveScratch(v.data) == nil || RemoveEmptyDirs(v.path("disk")) == nil || len(v.tables()) != 1 {
		t.Error("a data directory was deleted as scratch, or as empty")
	}
	dir, err := MakeScratch(v.root, "test")
	v.must(errors.Join(err, os.Symlink(v.data, dir+"/link"), RemoveScratch(dir)))
	if disk.Exists(dir) || len(v.tables()) != 1 {
		t.Errorf("got that the scratch directory exists: %t, and the data in %q", disk.Exists(dir), v.tables())
	}
}
