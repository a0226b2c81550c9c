package main

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/cairndb/cairn/linearizability/mutants"
)

// The functions of this package have the kinds of parameters that a twin must receive.
const sampleCode = `package sample
const start = 0
type adder struct{}
func (adder) sum(_ string, terms ...int) (n int) {
	n, sign := start+zero[int](), 1
	for _, term := range terms {
		add(&n, sign*term)
	}
	return
}
func add(to *int, n int) { *to += n }
func zero[T ~int]() T { return 0 }
`

const sampleTests = `package sample
import "testing"
func TestSum(t *testing.T) {
	if (adder{}).sum("", 1, 2) != 3 {
		t.Fail()
	}
}
func TestNothing(t *testing.T) { t.Run("a", func(*testing.T) {}) }
func TestBroken(t *testing.T)  { t.Fail() }
func TestSkipped(t *testing.T) { t.Skip() }
`

func TestVerdicts(t *testing.T) {
	const (
		subtracts = "-\t\tadd(&n, sign*term)\n+\t\tadd(&n, -sign*term)\n"
		imports   = " package sample\n+import \"math\"\n@@ -1 +1 @@\n" +
			"-func add(to *int, n int) { *to += n }\n+func add(to *int, n int) { *to = most() }\n" +
			"+func most() int { return math.MaxInt }\n"
		generic = "-func zero[T ~int]() T { return 0 }\n+func zero[T ~int]() T { return 1 }\n"
	)
	cases := map[string]struct {
		test, hunk, want string
		separate         bool
	}{
		"method":      {"TestSum", subtracts, found, false},
		"new-import":  {"TestSum", imports, found, false},
		"generic":     {"TestSum", generic, found, false},
		"constant":    {"TestSum", "-const start = 0\n+const start = 1\n", found, true},
		"harmless":    {"TestSum", "-\treturn\n+\treturn n\n", survived, false},
		"weak-test":   {"TestNothing", imports, survived, false},
		"known":       {"TestNothing\nMissed: The test is weak.", subtracts, missed, false},
		"broken-test": {"TestBroken", subtracts, invalid, false},
		"no-test":     {"TestRenamed", subtracts, invalid, false},
		"no-subtest":  {"TestNothing/b", subtracts, invalid, false},
		"skipped":     {"TestSkipped", subtracts, invalid, false},
		"wrong-flag":  {"TestSum -unknown", subtracts, invalid, false},
		"stale-patch": {"TestSum", "-const end = 0\n", invalid, true},
	}
	files := map[string]string{"go.mod": "module sample\ngo 1.26\n", "a.go": sampleCode, "a_test.go": sampleTests}
	for name, c := range cases {
		files[filepath.Join(mutants.Dir, name+".patch")] = "A bug.\n\nReproduces: a bug\nTest: . -run " + c.test +
			"\n\n--- a/a.go\n+++ b/a.go\n@@ -1 +1 @@\n" + c.hunk
	}
	root := t.TempDir()
	err := os.MkdirAll(filepath.Join(root, mutants.Dir), 0o755)
	for name, text := range files {
		err = errors.Join(err, os.WriteFile(filepath.Join(root, name), []byte(text), 0o644))
	}
	all, errLoad := mutants.Load(root)
	b, errBuilder := newBuilder(root, all)
	if err := errors.Join(err, errLoad, errBuilder); err != nil || len(all) != len(cases) {
		t.Fatalf("got %d bugs and the error %v, want %d bugs", len(all), err, len(cases))
	}
	defer b.close()
	r := &replay{options: options{limit: time.Minute}, root: root, builder: b}
	for _, m := range all {
		c := cases[m.Name]
		if got, _, detail := r.judge(t.Context(), m); got != c.want {
			t.Errorf("%s: got %s (%s), want %s", m.Name, got, detail, c.want)
		}
		if got := !b.schemata.Includes(m); got != c.separate {
			t.Errorf("%s needs a separate build: got %t, want %t", m.Name, got, c.separate)
		}
	}
}
