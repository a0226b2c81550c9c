package server

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/shard/supervisor/disk"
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
	cfg := ProgramsConfig{Directory: t.TempDir(), BinDir: installVersion(t, 98), Module: "none"}
	other := installVersion(t, 99)
	p, err := NewInstallations(cfg).InspectRemote(t.Context(), other)
	if err := errors.Join(err, NewInstallations(cfg).Remember(p)); err != nil {
		t.Fatal(err)
	}
	s := Server{Installed: NewInstallations(cfg), Bin: cfg.BinDir, Data: t.TempDir()}
	for version, want := range map[string]Programs{
		"98\n": {Bin: cfg.BinDir, Major: 98},
		"99\n": {Bin: other, Major: 99},
		"97\n": {Bin: cfg.BinDir},
	} {
		if _, err := disk.WriteFile(s.Path("PG_VERSION"), version); err != nil || s.Programs() != want {
			t.Errorf("version %q: got %+v and the error %v, want %+v", version, s.Programs(), err, want)
		}
	}
}

func TestProgramsInPublicDirectoryAreRefused(t *testing.T) {
	dir := installVersion(t, 99)
	if err := os.Chmod(dir, 0o777); err != nil {
		t.Fatal(err)
	}
	_, err := NewInstallations(ProgramsConfig{BinDir: installVersion(t, 98)}).InspectRemote(t.Context(), dir)
	if want := "not be writable by others"; !strings.Contains(fmt.Sprint(err), want) {
		t.Errorf("got %v, want %q", err, want)
	}
}
