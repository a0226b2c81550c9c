package mutants

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
)

var rewrite = flag.Bool("rewrite", false, "adapt the patches to the source tree, and write README.md")

const repair = `
To repair a patch, change its old lines (those without +) to what the source says now. Line numbers do not matter.
"go test ./linearizability/mutants -rewrite" finds most moved lines itself, and formats all patches. Read its diff.
A bug that cannot exist any more needs no patch: delete it, and its line in README.md.`

// TestPatchesApply checks that each patch matches the source tree. Without -short, it also checks that the changed
// packages compile.
func TestPatchesApply(t *testing.T) {
	root, all := load(t)
	check := sync.OnceValue(func() *checker { return newChecker(t, root, all) })
	for _, m := range all {
		var body strings.Builder
		changed := make(map[string]string)
		for i := range m.Files {
			p := &m.Files[i]
			old, err := os.ReadFile(filepath.Join(root, p.Path))
			if err != nil {
				t.Errorf("%s: %v%s", m.Name, err, repair)
				continue
			}
			if *rewrite {
				p.loosen(string(old))
			}
			diff, err := p.Apply(string(old))
			if err != nil {
				t.Errorf("%s.patch does not apply: %v%s", m.Name, err, repair)
				continue
			}
			changed[p.Path] = diff.New()
			body.WriteString(diff.format(p.Path))
		}
		if len(changed) < len(m.Files) {
			continue
		}
		if *rewrite {
			rewritePatch(t, filepath.Join(root, Dir, m.Name+".patch"), m.description()+"\n"+body.String())
		}
		if testing.Short() {
			continue
		}
		err := check().compile(changed)
		if err != nil && len(m.Files) > 1 {
			err = m.build(root, t.TempDir()) // a package may need the change of another one
		}
		if err != nil {
			t.Errorf("%s.patch applies, but the result does not compile: %v%s", m.Name, err, repair)
		}
	}
}

// rewritePatch replaces a patch unless only line numbers differ.
func rewritePatch(t *testing.T, file, text string) {
	t.Helper()
	old, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	numbers := regexp.MustCompile(`(?m)^@@ .* @@`)
	if numbers.ReplaceAllString(string(old), "") == numbers.ReplaceAllString(text, "") {
		return
	}
	if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
}

// TestReadmeListsAllMutants fails if a patch is lost.
func TestReadmeListsAllMutants(t *testing.T) {
	root, all := load(t)
	var b strings.Builder
	b.WriteString(
		"# Planted bugs\n\nEach patch plants one bug. [Testing](../../docs/contributing/testing.md#planted-bugs) explains how they are used. `go test . -rewrite` writes this file.\n")
	slices.SortStableFunc(all, func(a, b *Mutant) int { return strings.Compare(a.Reproduces, b.Reproduces) })
	for i, m := range all {
		if i == 0 || all[i-1].Reproduces != m.Reproduces {
			fmt.Fprintf(&b, "\n**%s%s**\n\n", strings.ToUpper(m.Reproduces[:1]), m.Reproduces[1:])
		}
		fmt.Fprintf(&b, "- [%s](%s.patch): %s\n", m.Name, m.Name, m.Effect)
	}
	file := filepath.Join(root, Dir, "README.md")
	if *rewrite {
		if err := os.WriteFile(file, []byte(b.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	listed, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(listed)) {
		if !strings.Contains(b.String(), line) {
			t.Errorf("README.md lists a planted bug that has no such patch: %s", line)
		}
	}
	if string(listed) != b.String() && !t.Failed() {
		t.Errorf("README.md lacks a planted bug: run go test ./%s -rewrite", Dir)
	}
}

func TestApply(t *testing.T) {
	const file = "a\nb\nc\nd\na\nb\nx\n"
	for _, c := range []struct{ hunk, want string }{
		{" b\n+new\n c\n", "a\nb\nnew\nc\nd\na\nb\nx\n"},
		{" b\n-x\n", "a\nb\nc\nd\na\nb\n"},
		{" a\n-b\n", "f.go: the old lines of hunk 1 occur 2 times, not once"},
		{" b\n-a\n", "f.go: the old lines of hunk 1 occur 0 times, not once"},
	} {
		m, err := parse("It fails.\n\nReproduces: a bug\n\n--- a/f.go\n+++ b/f.go\n@@ -1 +1 @@\n" + c.hunk)
		if err != nil {
			t.Fatal(err)
		}
		diff, err := m.Files[0].Apply(file)
		got := diff.New()
		if err != nil {
			got = err.Error()
		}
		if got != c.want {
			t.Errorf("hunk %q: got %q, want %q", c.hunk, got, c.want)
		}
	}
}

func TestRecordSeedChangesOnlyTheSeeds(t *testing.T) {
	const patch = "It fails.\n\nReproduces: a bug\nSearch: virtual\nSeeds: %s\nMissed: It is rare.\n" +
		"\n--- a/f.go\n+++ b/f.go\n@@ -1 +1 @@\n-a\n"
	root := t.TempDir()
	file := filepath.Join(root, Dir, "bug.patch")
	err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755),
		os.WriteFile(file, fmt.Appendf(nil, patch, "1 2 3"), 0o644))
	all, errLoad := Load(root)
	if err := errors.Join(err, errLoad); err != nil {
		t.Fatal(err)
	}
	if err := all[0].RecordSeed(root, 2); err != nil {
		t.Fatal(err)
	}
	got, err := os.ReadFile(file)
	if want := fmt.Sprintf(patch, "2 1 3"); err != nil || string(got) != want {
		t.Errorf("got %q and the error %v, want %q", got, err, want)
	}
}

func load(t *testing.T) (root string, all []*Mutant) {
	t.Helper()
	root, err := Root()
	if err != nil {
		t.Fatal(err)
	}
	if all, err = Load(root); err != nil {
		t.Fatal(err)
	}
	return root, all
}

// loosen removes context lines that no longer match, as long as the hunk still matches in only one place.
func (p *Patch) loosen(file string) {
	for i, h := range p.hunks {
		first := slices.IndexFunc(h, func(l string) bool { return l[0] != ' ' })
		last := len(h)
		for h[last-1][0] == ' ' {
			last--
		}
		for n := contextLines; n >= 0; n-- {
			for _, less := range [][]string{
				h[max(0, first-n):min(len(h), last+n)], h[max(0, first-n):last], h[first:min(len(h), last+n)],
			} {
				if _, err := (&Patch{Path: p.Path, hunks: [][]string{less}}).Apply(file); err == nil {
					p.hunks[i], n = less, -1
					break
				}
			}
		}
	}
}

// format returns the unified diff.
func (d Diff) format(file string) string {
	var b strings.Builder
	fmt.Fprintf(&b, "--- a/%s\n+++ b/%s\n", file, file)
	unchanged := func(l string) bool { return l[0] == ' ' }
	old, added, heading := 1, 1, ""
	for i := 0; i < len(d); {
		next := i
		for next < len(d) && unchanged(d[next]) {
			next++
		}
		if next == len(d) {
			break
		}
		start := max(i, next-contextLines)
		for _, l := range d[i:start] {
			if strings.HasPrefix(l, " func ") {
				heading = l
			}
		}
		old, added = old+start-i, added+start-i
		end := next
		for end < len(d) && slices.ContainsFunc(d[end:min(len(d), end+2*contextLines+1)], func(l string) bool {
			return !unchanged(l)
		}) {
			end++
		}
		end = min(len(d), end+contextLines)
		from, to := old, added
		for _, l := range d[start:end] {
			if l[0] != '+' {
				old++
			}
			if l[0] != '-' {
				added++
			}
		}
		fmt.Fprintf(&b, "@@ -%d,%d +%d,%d @@%s\n%s\n",
			from, old-from, to, added-to, heading, strings.Join(d[start:end], "\n"))
		for _, l := range d[start:end] {
			if strings.HasPrefix(l[1:], "func ") {
				heading = " " + l[1:]
			}
		}
		i = end
	}
	return b.String()
}

// build compiles the packages of the changed files.
func (m *Mutant) build(root, dir string) error {
	sources, err := m.plant(root)
	if err != nil {
		return err
	}
	overlay, err := WriteOverlay(dir, sources)
	if err != nil {
		return err
	}
	args := []string{"build", "-overlay", overlay}
	for i := range m.Files {
		args = append(args, "./"+path.Dir(m.Files[i].Path))
	}
	cmd := exec.Command("go", args...)
	cmd.Dir = root
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

// checker compiles packages without generating code. It takes their imports from the build cache.
type checker struct {
	root     string
	fset     *token.FileSet
	importer types.Importer
	files    map[string][]string // by package, relative to root
}

func newChecker(t *testing.T, root string, all []*Mutant) *checker {
	c := &checker{root: root, fset: token.NewFileSet(), files: make(map[string][]string)}
	args := []string{
		"list",
		"-export",
		"-deps",
		"-f",
		`{{.ImportPath}} {{.Export}} {{.Dir}}{{range .GoFiles}} {{.}}{{end}}`,
	}
	for _, m := range all {
		for _, f := range m.Files {
			if dir := "./" + path.Dir(f.Path); !slices.Contains(args, dir) {
				args = append(args, dir)
			}
		}
	}
	cmd := exec.Command("go", args...)
	cmd.Dir = root
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("go list: %v: %s", err, &stderr)
	}
	export := make(map[string]string)
	for line := range strings.Lines(string(out)) {
		f := strings.Fields(line)
		if len(f) < 3 {
			continue // package unsafe
		}
		export[f[0]] = f[1]
		if dir, err := filepath.Rel(root, f[2]); err == nil {
			for _, name := range f[3:] {
				c.files[dir] = append(c.files[dir], path.Join(dir, name))
			}
		}
	}
	c.importer = importer.ForCompiler(c.fset, "gc", func(p string) (io.ReadCloser, error) { return os.Open(export[p]) })
	return c
}

// compile checks the packages of the changed files.
func (c *checker) compile(changed map[string]string) error {
	var errs []error
	done := make(map[string]bool)
	for p := range changed {
		dir := path.Dir(p)
		if done[dir] {
			continue
		}
		done[dir] = true
		var files []*ast.File
		for _, name := range c.files[dir] {
			var text any
			if s, ok := changed[name]; ok {
				text = s
			}
			f, err := parser.ParseFile(c.fset, filepath.Join(c.root, name), text, parser.SkipObjectResolution)
			if err != nil {
				return err
			}
			files = append(files, f)
		}
		conf := types.Config{Importer: c.importer, Error: func(err error) { errs = append(errs, err) }}
		_, _ = conf.Check(dir, c.fset, files, nil) // its errors went to Error
	}
	return errors.Join(errs...)
}
