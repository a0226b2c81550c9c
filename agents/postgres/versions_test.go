//go:build servers

package postgres_test

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/internal/rig"
)

var wantedVersion = flag.String("postgres", "",
	`major version of PostgreSQL, or "newest" (default: the one that the agent would choose)`)

// installedVersions returns the directories with PostgreSQL's programs, by major version. The system's packages take
// precedence over those of tools/install-postgres.sh.
func installedVersions() map[int]string {
	dirs, _ := filepath.Glob("/opt/postgresql-*/bin") // the pattern is valid
	versions := map[int]string{}
	for _, dir := range append(dirs, postgres.BinDirs()...) {
		if major := majorVersion(dir); major > 0 {
			versions[major] = dir
		}
	}
	return versions
}

// majorVersion returns the version of the server in dir, or 0 if there is none.
func majorVersion(dir string) (major int) {
	out, _ := exec.Command(filepath.Join(dir, "postgres"), "--version").Output()
	_, _ = fmt.Sscanf(string(out), "postgres (PostgreSQL) %d", &major)
	return major
}

// newestBinDir returns the directory of the newest installed version, or "" if there is none.
func newestBinDir() string {
	versions := installedVersions()
	return versions[slices.Max(slices.AppendSeq([]int{0}, maps.Keys(versions)))]
}

// chooseBinDir returns the directory of the version that the flags select, or "" if PostgreSQL is not installed.
func chooseBinDir() (string, error) {
	switch *wantedVersion {
	case "":
		cfg := postgres.Config{BinDir: *binDir}
		cfg.EnsureDefaults()
		return cfg.BinDir, nil
	case "newest":
		return newestBinDir(), nil
	}
	for major, dir := range installedVersions() {
		if fmt.Sprint(major) == *wantedVersion {
			return dir, nil
		}
	}
	return "", fmt.Errorf("PostgreSQL %s is not installed: run tools/install-postgres.sh %[1]s", *wantedVersion)
}

// useNewerTools puts the pgBackRest and the Patroni of tools/install-postgres-tools.sh first in PATH, if the server in
// dir may be too new for the system's.
func useNewerTools(dir string) error {
	if majorVersion(dir) <= 15 {
		return nil
	}
	return os.Setenv("PATH", "/opt/postgres-tools/bin:"+os.Getenv("PATH"))
}

// needTool skips the test unless a program prints at least the given version, or PostgreSQL is no newer than 15. The
// version is compared as text.
func needTool(t *testing.T, program, minimum string) {
	t.Helper()
	version, err := rig.Output(exec.Command(program, "version"))
	if err != nil {
		t.Skip("SKIPPED:", program, "is not installed")
	}
	if version < minimum && majorVersion(*binDir) > 15 {
		t.Skipf("SKIPPED: %s is too old: run tools/install-postgres-tools.sh", strings.TrimSpace(version))
	}
}

// buildModule builds the module for the server in dir, and puts it where the agent finds it without configuration.
func buildModule(dir string) (string, error) {
	return postgres.InstallModule(context.Background(), dir,
		filepath.Join(tools, fmt.Sprintf("cairn-postgres-%d.so", majorVersion(dir))))
}
