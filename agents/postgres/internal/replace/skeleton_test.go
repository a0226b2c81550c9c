package replace

import (
	"bytes"
	"compress/gzip"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"testing"
)

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// newDirectory returns a data directory whose tablespace 9 is in location, and whose files have the same content.
func newDirectory(t *testing.T, location, content string, files ...string) string {
	dir := t.TempDir()
	must(t, os.Mkdir(dir+"/pg_tblspc", 0o700), os.Symlink(location, dir+"/pg_tblspc/9"))
	for _, name := range files {
		path := filepath.Join(dir, name)
		must(t, os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(content), 0o600))
	}
	return dir
}

// newSkeleton returns the skeleton of a primary with the catalog 1, the tables 20 and 40, and the unlogged table 30.
func newSkeleton(t *testing.T) []byte {
	location := t.TempDir()
	former := newDirectory(t, location, "primary",
		"base/5/1", "base/5/20", "base/5/20_fsm", "base/5/30", "pg_tblspc/9/PG_15/5/40")
	upgraded := newDirectory(t, location, "new",
		"PG_VERSION", "base/5/1", "base/5/30_init", "pg_tblspc/9/PG_18/5/41", "pg_hba.conf", "server.key")
	for _, name := range []string{"/base/5/20", "/base/5/20_fsm", "/base/5/30"} {
		must(t, os.Link(former+name, upgraded+name))
	}
	var out bytes.Buffer
	must(t, os.Link(location+"/PG_15/5/40", location+"/PG_18/5/40"),
		writeSkeleton(t.Context(), &out, dataDirectory{former, "PG_15"}, dataDirectory{upgraded, "PG_18"}))
	return out.Bytes()
}

func wantFiles(t *testing.T, dir string, want map[string]string) {
	t.Helper()
	got := map[string]string{}
	must(t, fs.WalkDir(os.DirFS(dir), ".", func(name string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return err
		}
		content, err := os.ReadFile(filepath.Join(dir, name))
		got[name] = string(content)
		return err
	}))
	if !maps.Equal(got, want) {
		t.Errorf("got the files %v, want %v", got, want)
	}
}

func TestStandbyKeepsItsOwnRelations(t *testing.T) {
	for _, transfer := range []fileTransfer{os.Link, copyContent} {
		location, target := t.TempDir(), t.TempDir()+"/data"
		standby := newDirectory(t, location, "standby", "base/5/1", "base/5/2",
			"base/5/20", "base/5/20.1", "base/5/20.2", "base/5/20_vm", "base/5/30_init", "pg_tblspc/9/PG_15/5/40")
		must(t, buildSkeleton(t.Context(), bytes.NewReader(newSkeleton(t)), standby, target, transfer))
		wantFiles(t, target, map[string]string{
			"PG_VERSION": "new", "base/5/1": "new", "base/5/30_init": "new",
			"base/5/20": "standby", "base/5/20.1": "standby", "base/5/20.2": "standby", "base/5/20_vm": "standby",
		})
		wantFiles(t, location, map[string]string{"PG_15/5/40": "standby", "PG_18/5/40": "standby", "PG_18/5/41": "new"})
	}
}

func TestMissingRelationFails(t *testing.T) {
	standby := newDirectory(t, t.TempDir(), "standby", "base/5/20")
	err := buildSkeleton(t.Context(), bytes.NewReader(newSkeleton(t)), standby, t.TempDir()+"/data", os.Link)
	if !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("got %v, want a missing file", err)
	}
}

func TestWrongChecksumFails(t *testing.T) {
	standby := newDirectory(t, t.TempDir(), "standby", "base/5/20", "pg_tblspc/9/PG_15/5/40")
	damaged := newSkeleton(t)
	damaged[len(damaged)-8]++
	err := buildSkeleton(t.Context(), bytes.NewReader(damaged), standby, t.TempDir()+"/data", os.Link)
	if !errors.Is(err, gzip.ErrChecksum) {
		t.Errorf("got %v, want %v", err, gzip.ErrChecksum)
	}
}
