package tidy

import (
	"io/fs"
	"os"
	"slices"
	"testing"
)

// rules are all rules, with the names of their subtests.
var rules = []struct {
	name  string
	check func(*tree, fs.FS) []finding
}{
	{"layers", textOnly(ruleLayers)},
	{"layer table", textOnly(ruleLayerTable)},
	{"agents", textOnly(ruleAgents)},
	{"databases", ruleDatabases},
	{"postgres layers", textOnly(rulePostgresLayers)},
	{"foreign imports", textOnly(ruleForeign)},
	{"packages", textOnly(rulePackages)},
	{"core", textOnly(ruleCore)},
	{"clock", textOnly(ruleClock)},
	{"one effect", textOnly(ruleOneEffect)},
	{"sleep", textOnly(ruleSleep)},
	{"backoff", textOnly(ruleBackoff)},
	{"dial", textOnly(ruleDial)},
	{"durable", textOnly(ruleDurable)},
	{"deletion", textOnly(ruleDeletion)},
	{"error text", textOnly(ruleErrorText)},
	{"init", textOnly(ruleInit)},
	{"unfinished", textOnly(ruleUnfinished)},
	{"size", textOnly(ruleSize)},
	{"width", textOnly(ruleWidth)},
	{"docs", ruleDocs},
	{"dependencies", textOnly(ruleDependencies)},
	{"generated", textOnly(ruleGenerated)},
	{"limits", textOnly(ruleLimits)},
	{"licence", textOnly(ruleLicence)},
	{"makefile", textOnly(ruleMakefile)},
	{"language", textOnly(ruleLanguage)},
}

// textOnly adapts a rule that needs only the loaded tree.
func textOnly(rule func(*tree) []finding) func(*tree, fs.FS) []finding {
	return func(t *tree, _ fs.FS) []finding { return rule(t) }
}

// TestRepository checks the repository against every rule.
func TestRepository(t *testing.T) {
	root := os.DirFS("../..")
	tree, err := load(root)
	if err != nil {
		t.Fatal(err)
	}
	if len(tree.source) == 0 || tree.text["go.mod"] == "" {
		t.Fatal("no Go files or go.mod found in ../..: run this test in the repository")
	}
	for _, rule := range rules {
		t.Run(rule.name, func(t *testing.T) {
			for _, f := range rule.check(tree, root) {
				t.Error(f)
			}
		})
	}
}

// TestExceptions checks that every exception for a file has a reason and is still needed.
func TestExceptions(t *testing.T) {
	root := os.DirFS("../..")
	tree, err := load(root)
	if err != nil {
		t.Fatal(err)
	}
	for file, reason := range clockAllowed {
		if len(reason) < 20 {
			t.Errorf("clockAllowed[%q] has no reason", file)
		}
		used := false
		for _, s := range tree.source {
			for pkg, names := range map[string][]string{"time": clock, "math/rand/v2": nil, "crypto/rand": nil} {
				used = used || s.path == file && len(tree.calls(s, pkg, names, "")) > 0
			}
		}
		if !used {
			t.Errorf("clockAllowed[%q] is not needed: delete it", file)
		}
	}
	for file := range errorTextAllowed {
		needsIt := func(s *source) bool { return s.path == file && len(tree.errorTextMatches(s)) > 0 }
		if !slices.ContainsFunc(tree.source, needsIt) {
			t.Errorf("errorTextAllowed[%q] is not needed: delete it", file)
		}
	}
}
