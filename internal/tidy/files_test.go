package tidy

import (
	"go/ast"
	"go/token"
	"path"
	"regexp"
	"strings"
)

// Files that rules refer to by name.
const (
	architecture = "docs/explanation/architecture.md"
	dependencies = "docs/dependencies.md"
	limits       = "internal/base/limits.go"
)

var (
	require = regexp.MustCompile(`^(?:require )?\t?([^\s/]+\.[^\s/]+/\S+) v\S+$`) // without "// indirect"
	listed  = regexp.MustCompile("^\\| `([^`]+)` \\|")
	tooled  = regexp.MustCompile(`^(?:tool )?\t?([^\s/]+\.[^\s/]+/\S+)$`)
)

// ruleDependencies: every direct dependency is used and documented.
func ruleDependencies(t *tree) (found []finding) {
	documented := map[string]int{}
	for i, line := range strings.Split(t.text[dependencies], "\n") {
		if m := listed.FindStringSubmatch(line); m != nil {
			documented[m[1]] = i
		}
	}
	needed := map[string]bool{}
	for _, module := range productModules {
		file := path.Join(module, "go.mod")
		for i, line := range strings.Split(t.text[file], "\n") {
			m := require.FindStringSubmatch(line)
			if m == nil || m[1] == modulePath {
				continue
			}
			needed[m[1]] = true
			if _, ok := documented[m[1]]; !ok {
				found = append(found, finding{
					where(file, i),
					m[1] + " has no row in " + dependencies + ": add its purpose, maintenance and licence",
				})
			}
			if !t.uses(m[1]) {
				found = append(found, finding{
					where(file, i),
					m[1] + " is not imported: run go mod tidy, and delete its row in " + dependencies,
				})
			}
		}
	}
	for p, text := range t.text {
		if !under(p, "tools") || path.Base(p) != "go.mod" {
			continue
		}
		for i, line := range strings.Split(text, "\n") {
			if m := tooled.FindStringSubmatch(line); m != nil {
				needed[m[1]] = true
				if _, ok := documented[m[1]]; !ok {
					found = append(found, finding{where(p, i), "tool " + m[1] + " has no row in " + dependencies})
				}
			}
		}
	}
	for module, i := range documented {
		if !needed[module] {
			found = append(found, finding{where(dependencies, i), module + " is not a dependency: delete its row"})
		}
	}
	return found
}

// uses reports whether any file of the product imports a package of the module.
func (t *tree) uses(module string) (used bool) {
	for _, s := range t.source {
		s.imports(func(p string, _ *ast.ImportSpec) { used = used || under(p, module) })
	}
	return used
}

// ruleGenerated: api contains only .proto files and the code generated from them.
func ruleGenerated(t *tree) (found []finding) {
	for _, s := range t.source {
		base, pb := strings.CutSuffix(s.path, ".pb.go")
		if !pb {
			base, pb = strings.CutSuffix(s.path, ".pb.gw.go")
		}
		if pb && !s.generated {
			found = append(found, finding{
				s.path,
				"header `Code generated … DO NOT EDIT.` is missing: run make generate",
			})
		}
		if under(s.dir, "api") && !pb {
			found = append(found, finding{s.path, "handwritten code in api: move it to another directory"})
		}
		if source := strings.TrimSuffix(base, "_grpc") + ".proto"; pb && t.text[source] == "" {
			found = append(found, finding{s.path, "its .proto file is missing: delete the generated file"})
		}
	}
	return found
}

// ruleLimits: every limit has a comment with its reason.
func ruleLimits(t *tree) (found []finding) {
	const minWords = 6 // a shorter comment only repeats the name
	if t.text[limits] == "" {
		return []finding{{limits, "file is missing: it defines all limits"}}
	}
	for _, s := range t.source {
		if s.path != limits {
			continue
		}
		for _, d := range s.ast.Decls {
			g, ok := d.(*ast.GenDecl)
			if !ok || g.Tok == token.IMPORT {
				continue
			}
			if g.Tok != token.CONST {
				found = append(found, t.at(g.Pos(), "only constants are allowed in this file"))
				continue
			}
			doc := "" // one comment may cover several limits if it names each
			for _, spec := range g.Specs {
				v := spec.(*ast.ValueSpec)
				if v.Doc != nil {
					doc = v.Doc.Text()
				}
				for _, n := range v.Names {
					if !strings.Contains(doc, n.Name) || len(strings.Fields(doc)) < minWords {
						found = append(found, t.at(n.Pos(),
							"%s needs a comment with its name, its unit, and the reason for the value", n.Name))
					}
				}
			}
		}
	}
	return found
}

// ruleLicence: the licence text is complete.
func ruleLicence(t *tree) (found []finding) {
	text := t.text["LICENSE"]
	for _, part := range []string{
		"Apache License",
		"Version 2.0, January 2004",
		"9. Accepting Warranty or Additional Liability",
		"END OF TERMS AND CONDITIONS",
	} {
		if !strings.Contains(text, part) {
			return []finding{{"LICENSE", "text of the Apache License 2.0 is incomplete: restore it"}}
		}
	}
	return nil
}
