// Package mutants builds the product with planted bugs, to prove that the tests find each of them.
//
// Each patch in this directory plants one bug (a mutant). The Go command builds a mutant from an overlay, so the source
// tree stays unchanged. A patch starts with a description:
//
//	The effect of the bug.
//
//	Reproduces: the real bug, in Cairn or another system, that the patch imitates
//	Test: arguments of go test that find it, such as ./meta/apply -run ^TestStories$
//
// followed by a unified diff. Test is optional and may be repeated. A mutant without a Test line must be found by the
// simulator. The exception is a mutant with the line "Search: virtual", which changes code that the simulator does not
// run. "jepsen search --plant" must find such a mutant, in the saved scenario that a line "Scenario: FILE" names, if
// there is one.
package mutants

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// Dir is the directory of the patches, relative to the root of the module.
const Dir = "linearizability/mutants"

// Mutant is a planted bug.
type Mutant struct {
	Name       string
	Effect     string     // what goes wrong
	Reproduces string     // the real bug that the mutant imitates
	Tests      [][]string // arguments of go test that find it
	Virtual    bool       // the patch has the line "Search: virtual"
	Scenario   string     // a file in linearizability/jepsen/testdata/scenarios
	Files      []Patch
}

// Root returns the root directory of the module that contains the working directory.
func Root() (string, error) {
	out, err := exec.Command("go", "env", "GOMOD").Output()
	if err != nil {
		return "", fmt.Errorf("go env GOMOD: %w", err)
	}
	mod := strings.TrimSpace(string(out))
	if filepath.Base(mod) != "go.mod" {
		return "", errors.New("not in a Go module: run this in the source tree")
	}
	return filepath.Dir(mod), nil
}

// Load reads all mutants, ordered by name.
func Load(root string) ([]*Mutant, error) {
	paths, err := filepath.Glob(filepath.Join(root, Dir, "*.patch"))
	if err != nil {
		return nil, err
	}
	var all []*Mutant
	for _, p := range paths {
		raw, err := os.ReadFile(p)
		if err != nil {
			return nil, err
		}
		m, err := parse(string(raw))
		if err != nil {
			return nil, fmt.Errorf("%s: %w", p, err)
		}
		m.Name = strings.TrimSuffix(filepath.Base(p), ".patch")
		all = append(all, m)
	}
	return all, nil
}

// Plant applies the mutant to sources, which contains the text of changed files by absolute path.
func (m *Mutant) Plant(root string, sources map[string]string) error {
	for _, file := range m.Files {
		path := filepath.Join(root, file.Path)
		old, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		changed, err := file.Apply(cmp.Or(sources[path], string(old)))
		if err != nil {
			return fmt.Errorf("%s: %w", m.Name, err)
		}
		sources[path] = changed.New()
	}
	return nil
}

// Overlay writes the mutant's files into dir, and returns the argument of the Go command's flag -overlay that builds
// them.
func (m *Mutant) Overlay(root, dir string) (string, error) {
	sources := make(map[string]string)
	if err := m.Plant(root, sources); err != nil {
		return "", err
	}
	return WriteOverlay(dir, sources)
}

// WriteOverlay writes the texts of files, given by absolute path, into dir. It returns the argument of the Go command's
// flag -overlay that builds them instead of the originals.
func WriteOverlay(dir string, sources map[string]string) (string, error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}
	replace := make(map[string]string)
	for path, text := range sources {
		// The extension .txt keeps the Go command from treating the copies as a package.
		replace[path] = filepath.Join(dir, strings.ReplaceAll(path, "/", "_")+".txt")
		if err := os.WriteFile(replace[path], []byte(text), 0o644); err != nil {
			return "", err
		}
	}
	raw, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	path := filepath.Join(dir, "overlay.json")
	return path, os.WriteFile(path, raw, 0o644)
}

// Test runs go test with the planted bug. It reports whether a test failed, that is, found the bug.
func (m *Mutant) Test(root string, args []string) (found bool, output string, err error) {
	dir, err := os.MkdirTemp("", "cairn-mutant-")
	if err != nil {
		return false, "", err
	}
	defer os.RemoveAll(dir)
	overlay, err := m.Overlay(root, dir)
	if err != nil {
		return false, "", err
	}
	cmd := exec.Command("go", append([]string{"test", "-overlay", overlay, "-vet=off"}, args...)...)
	cmd.Dir = root
	out, err := cmd.CombinedOutput()
	output = string(out)
	var failed *exec.ExitError
	switch {
	case err == nil:
		return false, output, nil
	case errors.As(err, &failed) && (strings.Contains(output, "--- FAIL: ") || strings.Contains(output, "panic: ")):
		return true, output, nil
	}
	return false, output, fmt.Errorf("%s: go test %s: %w\n%s", m.Name, strings.Join(args, " "), err, output)
}
