package tidy

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// A large file stays in every clone, even after it has been deleted again.
func TestTrackedFilesAreSmall(t *testing.T) {
	const limit = 1 << 20
	out, err := exec.Command("git", "-C", "../..", "ls-files", "-z").Output()
	if err != nil {
		t.Skip("not in a git repository:", err)
	}
	for name := range strings.SplitSeq(string(out), "\x00") {
		if info, err := os.Stat(filepath.Join("../..", name)); err == nil && !info.IsDir() && info.Size() > limit {
			t.Errorf("%s has %d bytes, want at most %d: do not commit build output", name, info.Size(), limit)
		}
	}
}
