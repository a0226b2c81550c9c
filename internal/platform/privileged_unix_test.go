//go:build unix

package platform

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

func TestOpenLogRefusesAllButPlainFiles(t *testing.T) {
	dir := t.TempDir()
	path := func(name string) string { return filepath.Join(dir, name) }
	err := errors.Join(os.WriteFile(path("shadow"), nil, 0o600), os.Link(path("shadow"), path("hard")),
		os.Symlink(path("other"), path("symbolic")), syscall.Mkfifo(path("pipe"), 0o600))
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]bool{"new": true, "hard": false, "symbolic": false, "pipe": false} {
		f, err := OpenLog(path(name))
		if (err == nil) != want {
			t.Errorf("%s: got the error %v, want success = %t", name, err, want)
		}
		_ = f.Close()
	}
}
