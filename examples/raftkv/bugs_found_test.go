//go:build servers

package raftkv

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
)

// Several bugs are found only when a check has waited in vain for 30 seconds, so all checks run at the same time.
func TestContractFindsPlantedBugs(t *testing.T) {
	binary := buildWithBugs(t)
	var runs sync.WaitGroup
	defer runs.Wait()
	for _, b := range bugs {
		runs.Go(func() { t.Run(b.name, func(t *testing.T) { wantFinding(t, binary, b) }) })
	}
}

func wantFinding(t *testing.T, binary string, b bug) {
	cmd := exec.CommandContext(t.Context(), binary, "-test.run", "^TestContract$/^"+b.check+"$")
	cmd.Env = append(os.Environ(), bugVariable+"="+b.name)
	out, err := cmd.CombinedOutput()
	t.Logf("%s", out)
	if !strings.Contains(string(out), "--- FAIL: TestContract/"+b.check) || !strings.Contains(string(out), b.want) {
		t.Errorf("got the result %v, want a failure of %s with %q", err, b.check, b.want)
	}
}

// buildWithBugs compiles the tests of this package once, with all bugs, and returns the path of the program.
func buildWithBugs(t *testing.T) string {
	var overlay struct{ Replace map[string]string }
	overlay.Replace = map[string]string{}
	for file, source := range plantBugs(t) {
		overlay.Replace[file] = writeTemporary(t, []byte(source))
	}
	encoded, err := json.Marshal(overlay)
	if err != nil {
		t.Fatal(err)
	}
	binary := filepath.Join(t.TempDir(), "raftkv.test")
	build := exec.CommandContext(t.Context(),
		"go", "test", "-c", "-vet=off", "-overlay", writeTemporary(t, encoded), "-o", binary, ".")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("compile the bugs: %v\n%s", err, out)
	}
	return binary
}

func writeTemporary(t *testing.T, content []byte) (path string) {
	path = filepath.Join(t.TempDir(), "content")
	if err := os.WriteFile(path, content, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}
