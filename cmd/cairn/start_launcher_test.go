package main

import (
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// The launcher writes the last line of the log, where operators look for the cause.
func TestLauncherPointsToTheNodesError(t *testing.T) {
	binaries := t.TempDir()
	if err := os.Mkdir(filepath.Join(binaries, version), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink("/bin/false", filepath.Join(binaries, version, "cairn")); err != nil {
		t.Fatal(err)
	}
	err := runLauncher(t.Context(), t.TempDir(), binaries, slog.New(slog.DiscardHandler))
	if want := "exit status 1; look for the cause above this line"; err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got error %v, want %q", err, want)
	}
}
