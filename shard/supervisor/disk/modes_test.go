package disk

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestGroupAccessIsRevokedOnlyAfterFSGroup(t *testing.T) {
	dir := t.TempDir()
	outside := filepath.Join(t.TempDir(), "file")
	files := []struct {
		name         string
		before, want fs.FileMode
	}{
		{"0/", 0o770 | fs.ModeSetgid, 0o700},
		{"0/key", 0o660, 0o600},
		{"0/program", 0o775, 0o700},
		{"0/readable", 0o640, 0o640},
		{"agent.pid", 0o660, 0o660},
		{"link", 0o660, 0o660},
	}
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	check(os.Symlink(outside, filepath.Join(dir, "link")))
	for _, f := range files {
		path := filepath.Join(dir, f.name)
		if strings.HasSuffix(f.name, "/") {
			check(os.Mkdir(path, 0o700))
		} else {
			check(os.WriteFile(path, nil, 0o600))
		}
		check(os.Chmod(path, f.before))
	}
	wantMode := func(name string, want fs.FileMode) {
		t.Helper()
		info, err := os.Stat(filepath.Join(dir, name))
		check(err)
		if got := info.Mode() &^ fs.ModeDir; got != want {
			t.Errorf("%s: got the mode %v, want %v", name, got, want)
		}
	}

	check(errors.Join(os.Chmod(dir, 0o755), RevokeGroupAccess(dir)))
	for _, f := range files {
		wantMode(f.name, f.before)
	}
	check(errors.Join(os.Chmod(dir, 0o775), RevokeGroupAccess(dir, filepath.Join(dir, "agent.pid"))))
	for _, f := range files {
		wantMode(f.name, f.want)
	}
	wantMode(".", 0o755)
}
