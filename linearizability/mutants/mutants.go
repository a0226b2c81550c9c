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
// run. Virtual clusters must find such a mutant, in the saved scenario that a line "Scenario: FILE" names, if there is
// one. Two more lines are optional:
//
//	Seeds: the seeds that a search tries first, starting with the one that last found the bug
//	Missed: the reason why the search is not expected to find the bug
//
// The command linearizability/cmd/mutants replays the mutants.
package mutants

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// Dir is the directory of the patches, relative to the root of the module.
const Dir = "linearizability/mutants"

// OverlayFile is the name of the file in which WriteOverlay lists the replaced files.
const OverlayFile = "overlay.json"

// maxSeeds limits Mutant.Seeds. A change of the code can change what a seed does, so one seed is not enough.
const maxSeeds = 8

// Mutant is a planted bug.
type Mutant struct {
	Name       string
	Effect     string     // what goes wrong
	Reproduces string     // the real bug that the mutant imitates
	Tests      [][]string // arguments of go test that find it
	Virtual    bool       // the patch has the line "Search: virtual"
	Scenario   string     // a file in linearizability/jepsen/testdata/scenarios
	Seeds      []uint64   // a search tries these first
	Missed     string     // why the search does not find the bug; empty if it must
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

// RecordSeed makes a seed the first of the mutant's Seeds, and writes them into its patch.
func (m *Mutant) RecordSeed(root string, seed uint64) error {
	others := slices.DeleteFunc(m.Seeds, func(s uint64) bool { return s == seed })
	m.Seeds = append([]uint64{seed}, others[:min(len(others), maxSeeds-1)]...)
	path := filepath.Join(root, Dir, m.Name+".patch")
	raw, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	_, diff, _ := strings.Cut(string(raw), fileStart)
	return os.WriteFile(path, []byte(m.description()+fileStart+diff), 0o644)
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
	path := filepath.Join(dir, OverlayFile)
	return path, os.WriteFile(path, raw, 0o644)
}

// plant returns the text of the files that the mutant changes, by absolute path.
func (m *Mutant) plant(root string) (map[string]string, error) {
	sources := make(map[string]string)
	for _, file := range m.Files {
		path := filepath.Join(root, file.Path)
		old, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		changed, err := file.Apply(cmp.Or(sources[path], string(old)))
		if err != nil {
			return nil, fmt.Errorf("%s: %w", m.Name, err)
		}
		sources[path] = changed.New()
	}
	return sources, nil
}
