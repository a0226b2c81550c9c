package tidy

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// modulePath is the path of the product's module.
const modulePath = "github.com/cairndb/cairn"

// productModules are the directories of the modules that ship, or that users copy. The rules skip the Go files of all
// others.
var productModules = []string{".", "cmd/cairn-kube", "examples/raftkv"}

// finding is a violation of a rule: its position, and the fix.
type finding struct{ where, what string }

func (f finding) String() string { return f.where + ": " + f.what }

// tree is the repository, as loaded for the rules. Paths are relative to its root and have forward slashes.
type tree struct {
	fset   *token.FileSet
	source []*source         // Go files of the product's modules, ordered by path
	text   map[string]string // all text files, including those of nested modules
}

// source is one parsed Go file.
type source struct {
	path, dir string
	test      bool // whether its name ends in _test.go
	generated bool
	lines     int
	ast       *ast.File
}

// textName matches the names of files that are loaded as text.
var textName = regexp.MustCompile(
	`(\.(go|md|proto|sh|ya?ml|conf|mod)|(^|/)(Makefile|LICENSE|run|session|\.gitignore|\.editorconfig))$`)

// load reads a tree. It skips test data and build output.
func load(files fs.FS) (*tree, error) {
	t := &tree{fset: token.NewFileSet(), text: map[string]string{}}
	nested := "" // path of the current nested module, with a trailing slash
	err := fs.WalkDir(files, ".", func(p string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() {
			isOutput := p == "bin" || p == "out" || p == "bench/out"
			if p == ".git" || isOutput || d.Name() == "testdata" || d.Name() == "node_modules" {
				return fs.SkipDir
			}
			_, err := fs.Stat(files, path.Join(p, "go.mod"))
			if err == nil && !slices.Contains(productModules, p) && !t.inside(nested, p) {
				nested = p + "/"
			}
			return nil
		}
		if !textName.MatchString(p) {
			return nil
		}
		data, err := fs.ReadFile(files, p)
		if err != nil {
			return err
		}
		t.text[p] = string(data)
		if strings.HasSuffix(p, ".go") && !t.inside(nested, p) {
			return t.parse(p, data)
		}
		return nil
	})
	return t, err
}

func (t *tree) inside(dir, p string) bool { return dir != "" && strings.HasPrefix(p+"/", dir) }

func (t *tree) parse(p string, data []byte) error {
	f, err := parser.ParseFile(t.fset, p, data, parser.ParseComments)
	if err != nil {
		return err
	}
	t.source = append(t.source, &source{
		path: p, dir: path.Dir(p), test: strings.HasSuffix(p, "_test.go"),
		generated: ast.IsGenerated(f), lines: strings.Count(string(data), "\n"), ast: f,
	})
	return nil
}

// at returns a finding at a position.
func (t *tree) at(pos token.Pos, format string, args ...any) finding {
	p := t.fset.Position(pos)
	return finding{fmt.Sprintf("%s:%d", p.Filename, p.Line), fmt.Sprintf(format, args...)}
}

// written calls f for each handwritten file of the product, except tests.
func (t *tree) written(f func(*source)) {
	for _, s := range t.source {
		if !s.test && !s.generated {
			f(s)
		}
	}
}

// imports calls f for each import.
func (s *source) imports(f func(path string, spec *ast.ImportSpec)) {
	for _, spec := range s.ast.Imports {
		if p, err := strconv.Unquote(spec.Path.Value); err == nil {
			f(p, spec)
		}
	}
}

// imported maps the local names of the file's imports to their paths. Without an alias, the name is assumed to be the
// last path element, ignoring a major version; that holds for all packages that the rules check.
func (s *source) imported() map[string]string {
	names := map[string]string{}
	s.imports(func(p string, spec *ast.ImportSpec) {
		name := path.Base(p)
		if majorVersion.MatchString(name) {
			name = path.Base(path.Dir(p))
		}
		if spec.Name != nil {
			name = spec.Name.Name
		}
		names[name] = p
	})
	return names
}

var majorVersion = regexp.MustCompile(`^v[0-9]+$`)

// under reports whether p is dir or below it.
func under(p, dir string) bool { return p == dir || strings.HasPrefix(p, dir+"/") }

func underAny(p string, dirs []string) bool {
	for _, d := range dirs {
		if under(p, d) {
			return true
		}
	}
	return false
}
