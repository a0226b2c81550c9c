package postgres

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// installVersion returns a directory whose program postgres only prints its version.
func installVersion(t *testing.T, major int) string {
	dir, script := t.TempDir(), fmt.Appendf(nil, "#!/bin/sh\necho 'postgres (PostgreSQL) %d.1'\n", major)
	if err := os.WriteFile(filepath.Join(dir, "postgres"), script, 0o755); err != nil {
		t.Fatal(err)
	}
	return dir
}

func TestDataChoosesItsPrograms(t *testing.T) {
	cfg := programsConfig{Directory: t.TempDir(), BinDir: installVersion(t, 98), Module: "none"}
	other := installVersion(t, 99)
	p, err := newInstallations(cfg).inspectRemote(t.Context(), other)
	if err := errors.Join(err, newInstallations(cfg).remember(p)); err != nil {
		t.Fatal(err)
	}
	s := server{installed: newInstallations(cfg), bin: cfg.BinDir, data: t.TempDir()}
	for version, want := range map[string]programs{
		"98\n": {bin: cfg.BinDir, major: 98},
		"99\n": {bin: other, major: 99},
		"97\n": {bin: cfg.BinDir},
	} {
		if _, err := writeFile(s.path("PG_VERSION"), version); err != nil || s.programs() != want {
			t.Errorf("version %q: got %+v and the error %v, want %+v", version, s.programs(), err, want)
		}
	}
}

func TestProgramsInPublicDirectoryAreRefused(t *testing.T) {
	dir := installVersion(t, 99)
	if err := os.Chmod(dir, 0o777); err != nil {
		t.Fatal(err)
	}
	_, err := newInstallations(programsConfig{BinDir: installVersion(t, 98)}).inspectRemote(t.Context(), dir)
	if want := "not be writable by others"; !strings.Contains(fmt.Sprint(err), want) {
		t.Errorf("got %v, want %q", err, want)
	}
}
