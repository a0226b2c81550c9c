// Package previous gives tests the real programs of the previous minor version. Every change must keep the upgrade from
// that version working, and the way back.
//
// This is not always the last release, which tools/release/last names: right after a release, that one has the same
// cluster version as the source tree, so that there would be nothing to finalize.
package previous

import (
	"os/exec"
	"testing"
)

// Release is the newest release of the previous minor version.
const Release = "0.3.0"

const commit = "32a36d1a3536131e9d752833b9d578921da38eea"

// Build compiles programs of Release, such as "cairn", into dir, which is an absolute path. It skips the test if git's
// history lacks the release.
func Build(t *testing.T, dir string, programs ...string) {
	t.Helper()
	if exec.Command("git", "cat-file", "-e", commit).Run() != nil {
		t.Skipf("SKIPPED: this copy of the repository lacks release %s: run git fetch --unshallow", Release)
	}
	const script = `git -C "$(git rev-parse --show-toplevel)" archive "$0" | tar -x -C "$1"
		CGO_ENABLED=0 go build -C "$1" -trimpath -buildvcs=false -ldflags=-w -o "$2/" "${@:3}"`
	build := exec.Command("bash", "-eo", "pipefail", "-c", script, commit, t.TempDir(), dir)
	for _, program := range programs {
		build.Args = append(build.Args, "./cmd/"+program)
	}
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build release %s: %v\n%s", Release, err, out)
	}
}
