package local

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// A backup tool that keeps symbolic links restores a pg_wal that leads to the WAL of the running server.
func TestWALIsDeletedOnlyWithItsLastDataDirectory(t *testing.T) {
	for _, c := range []struct {
		suffixes []string // of the directories with a link to the WAL; the first one is deleted
		remains  bool
	}{
		{[]string{NewSuffix, ""}, true},
		{[]string{NewSuffix}, true}, // the volume of the data directory is missing
		{[]string{datadir.OldSuffix, ""}, true},
		{[]string{datadir.OldSuffix}, false},
	} {
		cfg := conf.Config{Config: supervisor.Config{Directory: t.TempDir(), Listen: "db1:5432"}}
		in, err := New(NewMachine(cfg), 0, slog.New(slog.DiscardHandler))
		if err != nil {
			t.Fatal(err)
		}
		wal := filepath.Join(t.TempDir(), walDirPrefix+"0-X")
		for _, suffix := range c.suffixes {
			dir := in.server.Data + suffix
			err = errors.Join(err, os.MkdirAll(wal, 0o700), os.MkdirAll(dir, 0o700), os.Symlink(wal, dir+"/pg_wal"))
		}
		err = errors.Join(err, in.dirs.RemoveSibling(c.suffixes[0]))
		got := disk.Exists(wal)
		if err != nil || got != c.remains || disk.Exists(in.server.Data+c.suffixes[0]) {
			t.Errorf("%q: got the error %v, and that the WAL exists: %t; want %t", c.suffixes, err, got, c.remains)
		}
	}
}
