package mutants

import (
	"fmt"
	"go/ast"
	"go/token"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cairndb/cairn/linearizability/instrument"
)

// A build for each mutant would take hours, so one build contains nearly all of them (Untch, Offutt and Harrold,
// Mutation Analysis Using Mutant Schemata, 1993). Each function that a mutant changes gets a mutated twin, and calls
// that twin if an environment variable names the mutant:
//
//	func f(x int) int { if plantedBug == "off-by-one" { return f_off_by_one(x) }; return x }
//	func f_off_by_one(x int) int { return x + 1 }

// switchVariable lacks the prefix CAIRN_, because a node does not pass such variables on to its agent.
const switchVariable = "PLANTED_BUG"

// Schemata is a variant of the source tree that contains many mutants. It behaves like the original unless a process
// has Mutant.Env in its environment.
type Schemata struct {
	// Sources contains the text of the changed and added files, by absolute path.
	Sources map[string]string

	root     string
	included map[*Mutant]bool
}

// goFile is a parsed source file.
type goFile struct{ instrument.File }

// NewSchemata combines the mutants that change only the bodies of functions, or add functions and imports. It leaves
// out all others, including those whose patches do not apply. root is the directory of the module.
func NewSchemata(root string, all []*Mutant) (*Schemata, error) {
	s := &Schemata{Sources: map[string]string{}, root: root, included: map[*Mutant]bool{}}
	insertions := map[string][]instrument.Edit{}
	for _, m := range all {
		byPath, ok := m.insertions(root)
		s.included[m] = ok
		for path, more := range byPath {
			for _, in := range more {
				if !slices.Contains(insertions[path], in) { // several mutants may make the same edit
					insertions[path] = append(insertions[path], in)
				}
			}
		}
	}
	for path, list := range insertions {
		f, err := readGoFile(path)
		if err != nil {
			return nil, err
		}
		s.Sources[path] = f.With(list)
		s.Sources[filepath.Join(filepath.Dir(path), "plantedbug.go")] = fmt.Sprintf(
			"package %s\nimport \"os\"\nvar plantedBug = os.Getenv(%q)\n", f.Syntax.Name, switchVariable)
	}
	return s, nil
}

// Includes reports whether Sources contains a mutant. Any other mutant needs a separate build.
func (s *Schemata) Includes(m *Mutant) bool { return s.included[m] }

// SourcesWith returns sources that have the mutant's bug if they run with Mutant.Env. They differ from Sources only in
// the files of a mutant that is not included, so that Go's build cache has most packages.
func (s *Schemata) SourcesWith(m *Mutant) (map[string]string, error) {
	if s.Includes(m) {
		return s.Sources, nil
	}
	changed, err := m.plant(s.root)
	if err != nil {
		return nil, err
	}
	sources := maps.Clone(s.Sources)
	maps.Copy(sources, changed)
	return sources, nil
}

// Env returns the entry of the environment that switches the mutant on in a program that was built from Schemata.
func (m *Mutant) Env() string { return switchVariable + "=" + m.Name }

// insertions returns the mutant's part of the schemata, by absolute path. ok is false if twins cannot express it.
func (m *Mutant) insertions(root string) (byPath map[string][]instrument.Edit, ok bool) {
	changed, err := m.plant(root)
	if err != nil {
		return nil, false // SourcesWith reports the error
	}
	byPath = map[string][]instrument.Edit{}
	for path, text := range changed {
		original, errOriginal := readGoFile(path)
		mutated, errMutated := parseGoFile(text)
		if errOriginal != nil || errMutated != nil {
			return nil, false // the file may be in another language
		}
		byPath[path], ok = original.twins(mutated, m.Name)
		if !ok {
			return nil, false
		}
	}
	return byPath, true
}

func readGoFile(path string) (goFile, error) {
	raw, err := os.ReadFile(path)
	if err != nil {
		return goFile{}, err
	}
	return parseGoFile(string(raw))
}

func parseGoFile(text string) (goFile, error) {
	f, err := instrument.Parse(text)
	return goFile{f}, err
}

// twins returns the insertions that make f behave like mutated while the named bug is switched on. They keep the
// numbers of all lines.
func (f goFile) twins(mutated goFile, bug string) (out []instrument.Edit, ok bool) {
	functions, others := f.declarations()
	mutatedFunctions, mutatedOthers := mutated.declarations()
	if !slices.Equal(others, mutatedOthers) {
		return nil, false
	}
	for signature := range functions {
		if mutatedFunctions[signature] == nil {
			return nil, false
		}
	}
	for _, spec := range mutated.Syntax.Imports {
		isSame := func(old *ast.ImportSpec) bool { return f.Source(old) == mutated.Source(spec) }
		if !slices.ContainsFunc(f.Syntax.Imports, isSame) {
			out = append(out, f.Insert(f.Syntax.Name.End(), "; import "+mutated.Source(spec)))
		}
	}
	for _, signature := range slices.Sorted(maps.Keys(mutatedFunctions)) {
		original, twin := functions[signature], mutatedFunctions[signature]
		text := mutated.Source(twin) + "\n"
		if original != nil {
			if f.Source(original) == mutated.Source(twin) {
				continue
			}
			suffix, nameEnd := "_"+strings.ReplaceAll(bug, "-", "_"), twin.Name.End()-twin.Pos()
			text = text[:nameEnd] + suffix + text[nameEnd:]
			out = append(out, f.dispatch(original, twin.Name.Name+suffix, bug)...)
		}
		out = append(out, f.Append(text))
	}
	return out, true
}

// declarations returns the functions by their signatures, and the text of all types, constants and variables.
func (f goFile) declarations() (functions map[string]*ast.FuncDecl, others []string) {
	functions = map[string]*ast.FuncDecl{}
	for _, d := range f.Syntax.Decls {
		switch d := d.(type) {
		case *ast.FuncDecl:
			functions[f.signature(d)] = d
		case *ast.GenDecl:
			if d.Tok != token.IMPORT {
				others = append(others, f.Source(d))
			}
		}
	}
	return functions, others
}

// signature identifies a function and its type. It omits the names of parameters and results, which a twin may change.
func (f goFile) signature(d *ast.FuncDecl) string {
	text := d.Name.Name
	for _, list := range []*ast.FieldList{d.Recv, d.Type.TypeParams, d.Type.Params, d.Type.Results} {
		text += ";"
		for _, field := range instrument.Fields(list) {
			text += strings.Repeat(f.Source(field.Type)+",", max(1, len(field.Names)))
		}
	}
	return text
}

// dispatch returns the insertions that make a function call its twin.
func (f goFile) dispatch(d *ast.FuncDecl, twin, bug string) (out []instrument.Edit) {
	arguments := func(list *ast.FieldList) string {
		names, edits := f.Arguments(list)
		out = append(out, edits...)
		return strings.Join(names, ", ")
	}
	call := twin
	if d.Recv != nil {
		call = arguments(d.Recv) + "." + call
	}
	if d.Type.TypeParams != nil {
		call += "[" + arguments(d.Type.TypeParams) + "]"
	}
	call += "(" + arguments(d.Type.Params) + ")"
	body := "return " + call
	if d.Type.Results == nil {
		body = call + "; return"
	}
	return append(out, f.Insert(d.Body.Lbrace+1, fmt.Sprintf(" if plantedBug == %q { %s };", bug, body)))
}
