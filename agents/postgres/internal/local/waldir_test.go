package local

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor"
)

// A backup tool that keeps symbolic links restores a pg_wal that leads to the WAL of the running server.
func TestWALIsDeletedOnlyWithItsLastDataDirectory(t *testing.T) {
	root := t.TempDir()
	d := &Directories{server: server.Server{Data: filepath.Join(root, "data")}}
	wal := filepath.Join(t.TempDir(), walDirPrefix+"0-X")
	dirs := []string{d.server.RealPath() + NewSuffix, d.server.RealPath()}
	for _, dir := range dirs {
		err := errors.Join(os.MkdirAll(wal, 0o700), os.Mkdir(dir, 0o700), os.Symlink(wal, dir+"/pg_wal"))
		if err != nil {
			t.Fatal(err)
		}
	}
	for i, dir := range dirs {
		err := d.RemoveDataDir(dir)
		if got, want := supervisor.Exists(wal), i == 0; err != nil || got != want || supervisor.Exists(dir) {
			t.Errorf("%s: got the error %v, and that the WAL exists: %t; want %t", dir, err, got, want)
		}
	}
}
