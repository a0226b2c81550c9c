// Package instrument rewrites the product's sources for virtual time, so that the product itself needs no test hooks.
// The result is an overlay for the Go command. It keeps the numbers of all lines, and adds calls of package hook:
//
//	in the source                           in the overlay                     so that the harness can
//	a method that seams lists               asks for a fault first             make one call fail
//	n = 64 // varies in [1, 64]             a variable                         vary the limit by seed
//	if err != nil {                         reports that it is entered         measure and guide the search
//	case c <- struct{}{}: default:          reports the channel                find a loop that has missed a signal
//
// The first two follow FoundationDB's BUGGIFY (Zhou et al., SIGMOD 2021, section 4).
package instrument

import (
	"errors"
	"fmt"
	"go/ast"
	"go/token"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// productDirs contain the code that is rewritten: the product, and the databases that the search runs.
var productDirs = []string{
	"allocator", "client", "examples/shardkv", "internal", "kv", "meta", "node", "raftgroup", "shard", "transport",
	"linearizability/splitprobe", "linearizability/raftprobe",
}

var (
	// otherDir matches the directories below productDirs that contain no code of the product.
	otherDir = regexp.MustCompile(`/(cmd|e2e|web|testdata|\w+test|\w+pb)$`)
	// otherFile matches the Go files that are not part of the product on Linux.
	otherFile = regexp.MustCompile(`_(test|darwin|windows|other)\.go$`)
	// errorCondition matches a condition that holds after an error.
	errorCondition = regexp.MustCompile(`(?i:err\w*|\.err\(\)) != nil|(^|[^!])errors\.(Is|As|AsType)\b`)
)

// importHook follows the package clause of a rewritten file.
const importHook = `; import simhook "github.com/cairndb/cairn/linearizability/instrument/hook"`

// Program is the rewritten product.
type Program struct {
	Sources map[string]string // the text of all changed files, by absolute path
	Limits  []Limit           // ordered by name
	// Branches are the positions, as FILE:LINE, of the branches in package node and below that handle an error.
	Branches []string
}

// source is a file that is being rewritten.
type source struct {
	File
	path  string // relative to the root of the module
	edits []Edit
}

// Rewrite instruments the module in the directory root. changed contains the text of files that differ from those in
// root, by absolute path; it may be nil. Rewrite fails if a seam no longer exists, or if a limit is malformed.
func Rewrite(root string, changed map[string]string) (*Program, error) {
	packages, err := readPackages(root, changed)
	if err != nil {
		return nil, err
	}
	p := &Program{Sources: map[string]string{}}
	maps.Copy(p.Sources, changed)
	errs := []error{openSeams(packages)}
	for _, dir := range slices.Sorted(maps.Keys(packages)) {
		limits, err := varyLimits(dir, packages[dir])
		p.Limits, errs = append(p.Limits, limits...), append(errs, err)
		for _, s := range packages[dir] {
			p.Branches = append(p.Branches, s.observe()...)
			if slices.ContainsFunc(s.edits, func(e Edit) bool { return strings.Contains(e.Text, "simhook.") }) {
				s.add(s.Insert(s.Syntax.Name.End(), importHook))
			}
			if len(s.edits) > 0 {
				p.Sources[filepath.Join(root, s.path)] = s.With(s.edits)
			}
		}
	}
	slices.SortFunc(p.Limits, func(a, b Limit) int { return strings.Compare(a.Name, b.Name) })
	return p, errors.Join(errs...)
}

// readPackages parses the product, and returns its files by directory.
func readPackages(root string, changed map[string]string) (map[string][]*source, error) {
	packages := map[string][]*source{}
	visit := func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && otherDir.MatchString(name):
			return fs.SkipDir
		case !strings.HasSuffix(name, ".go") || otherFile.MatchString(name):
			return nil
		}
		text, isChanged := changed[filepath.Join(root, name)]
		if !isChanged {
			raw, err := os.ReadFile(filepath.Join(root, name))
			if err != nil {
				return err
			}
			text = string(raw)
		}
		f, err := Parse(text + additions[name])
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		packages[path.Dir(name)] = append(packages[path.Dir(name)], &source{File: f, path: name})
		return nil
	}
	for _, dir := range productDirs {
		if err := fs.WalkDir(os.DirFS(root), dir, visit); err != nil {
			return nil, err
		}
	}
	return packages, nil
}

func (s *source) add(edits ...Edit) { s.edits = append(s.edits, edits...) }

func (s *source) position(n ast.Node) string { return fmt.Sprint(s.path, ":", s.line(n.Pos())) }

// observe makes a file of package node or below report its error branches and its signals. It returns the positions of
// the branches.
func (s *source) observe() (branches []string) {
	if !strings.HasPrefix(s.path, "node/") {
		return nil
	}
	ast.Inspect(s.Syntax, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.IfStmt:
			if errorCondition.MatchString(s.Source(n.Cond)) {
				branches = append(branches, s.position(n.Body))
				s.add(s.Insert(n.Body.Lbrace+1, fmt.Sprintf(" simhook.Branch(%q);", s.position(n.Body))))
			}
		case *ast.SelectStmt:
			if c := s.signalledChannel(n); c != nil {
				s.add(s.replace(c, fmt.Sprintf("simhook.Signal(%s, %q)", s.Source(c), s.position(c))))
			}
		}
		return true
	})
	return branches
}

// signalledChannel returns the channel of a select that does nothing but send an empty struct without blocking, and nil
// for any other select.
func (s *source) signalledChannel(n *ast.SelectStmt) ast.Expr {
	if len(n.Body.List) != 2 {
		return nil
	}
	first, second := n.Body.List[0].(*ast.CommClause), n.Body.List[1].(*ast.CommClause)
	send, sends := first.Comm.(*ast.SendStmt)
	if !sends || s.Source(send.Value) != "struct{}{}" || second.Comm != nil || len(first.Body)+len(second.Body) > 0 {
		return nil
	}
	return send.Chan
}

// constants returns the declarations of the file's package-level constants.
func (s *source) constants() (specs []*ast.ValueSpec) {
	for _, d := range s.Syntax.Decls {
		if d, ok := d.(*ast.GenDecl); ok && d.Tok == token.CONST {
			for _, spec := range d.Specs {
				specs = append(specs, spec.(*ast.ValueSpec))
			}
		}
	}
	return specs
}
