package postgres

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// disks has the files of a copy without a server: a standby with one tablespace.
type disks struct {
	*testing.T
	dir, data, table string
}

func newDisks(t *testing.T) disks {
	dir, location := t.TempDir(), t.TempDir()
	d := disks{T: t, dir: dir, data: filepath.Join(dir, "0/data"), table: filepath.Join(location, "PG_15_0/5/table")}
	d.write(d.table, "rows")
	d.write(d.data+"/base/5/table", "rows")
	d.write(d.data+"/PG_VERSION", "15")
	d.write(d.data+"/standby.signal", "")
	d.write(d.data+"/global/pg_control", string(binary.NativeEndian.AppendUint64(nil, 7)))
	d.must(errors.Join(os.Mkdir(d.data+"/pg_replslot", 0o700), os.Mkdir(d.data+"/pg_tblspc", 0o700)))
	d.must(os.Symlink(location, d.data+"/pg_tblspc/1"))
	tablespace := filepath.Join(location, "PG_15_0")
	state, err := json.Marshal(map[string]any{"Phase": "whole", "Epoch": 3, "SystemID": 7, "Tablespaces": tablespace})
	d.must(err)
	d.write(dir+"/0/state.json", string(state))
	return d
}

func (d disks) must(err error) {
	d.Helper()
	if err != nil {
		d.Fatal(err)
	}
}

func (d disks) write(path, content string) {
	d.must(errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(content), 0o600)))
}

func (d disks) open() *Agent {
	cfg := Config{Config: supervisor.Config{Directory: d.dir, Listen: "localhost:5432"}}
	a, err := load(cfg, slog.New(slog.DiscardHandler))
	d.must(err)
	return a
}

// drop drops the copy, and returns the bytes that are listed as kept afterwards.
func (d disks) drop(a *Agent) (bytes int64) {
	d.must(a.Drop(d.Context(), 0))
	all, err := a.ListKept(d.Context())
	d.must(err)
	for _, k := range all {
		bytes += k.Bytes
	}
	return bytes
}

func TestDropKeepsDirectoryThatTheStateDoesNotDescribe(t *testing.T) {
	for name, damage := range map[string]func(disks){
		"another volume of the same database": func(disks) {},
		"damaged control file":                func(d disks) { d.write(d.data+"/global/pg_control", "") },
	} {
		d := newDisks(t)
		damage(d)
		if got := d.drop(d.open()); got < int64(2*len("rows")) {
			t.Errorf("%s: got %d bytes of kept data, want both tables", name, got)
		}
	}
}

func TestDropKeepsTablespaceOfMissingDataDirectory(t *testing.T) {
	d := newDisks(t)
	d.must(os.Rename(d.data, filepath.Join(t.TempDir(), "unmounted")))
	a := d.open()
	if got := d.drop(a); got != int64(len("rows")) {
		t.Fatalf("got %d bytes of kept data, want the table in the tablespace", got)
	}
	all, err := a.ListKept(t.Context())
	d.must(errors.Join(err, a.DeleteKept(t.Context(), all[0].Name)))
	if got := d.drop(a); got != 0 || disk.Exists(all[0].Location) {
		t.Errorf("got %d bytes after DeleteKept, want none", got)
	}
}

func TestDropDeletesOnlyStandbyThatWasSeenToStream(t *testing.T) {
	for name, c := range map[string]struct {
		change func(disks)
		kept   bool
	}{
		"unchanged":        {func(disks) {}, false},
		"promoted by hand": {func(d disks) { d.must(os.Remove(d.data + "/standby.signal")) }, true},
		"another cluster":  {func(d disks) { d.write(d.data+"/global/pg_control", "01234567") }, true},
	} {
		d := newDisks(t)
		d.open().copies[0].local.LabelRedundant()
		c.change(d)
		got := d.drop(d.open())
		location := filepath.Join(d.table, "../../..")
		if (got > 0) != c.kept || disk.Exists(d.data) || disk.IsEmpty(location) == c.kept {
			t.Errorf("%s: got %d bytes of kept data, want kept = %t, with the tablespace", name, got, c.kept)
		}
	}
}
