package tidy

import (
	"fmt"
	"strings"
	"testing"
	"testing/fstest"
)

// TestRules runs each rule on small trees that violate it, and on trees that do not.
func TestRules(t *testing.T) {
	long := "package meta\n\nfunc f() {\n" + strings.Repeat("\tprintln()\n", maxFunctionLines) + "}\n"
	for _, c := range []struct {
		rule  string
		files map[string]string
		want  string // part of the only finding; empty: no finding
	}{
		{"layers", src("kv/eval/a.go", "eval", `import _ "github.com/cairndb/cairn/raftgroup"`), "same layer L1"},
		{"layers", src("kv/eval/a.go", "eval", `import _ "github.com/cairndb/cairn/meta/desc"`), "higher layer (L2)"},
		{"layers", src("meta/desc/a.go", "desc", `import _ "github.com/cairndb/cairn/transport"`), "may import only"},
		{"layers", src("client/a.go", "client", `import _ "github.com/cairndb/cairn/meta/desc"`), "may import only"},
		{"layers", src("client/a.go", "client", `import _ "github.com/cairndb/cairn"`), "higher layer (L9)"},
		{"layers", src("client/a_test.go", "client", `import _ "github.com/cairndb/cairn"`), "higher layer (L9)"},
		{"layers", src("client/example_test.go", "client_test", `import _ "github.com/cairndb/cairn"`), ""},
		{"layers", src("elsewhere/a.go", "elsewhere", ""), "has no layer"},
		{"layers", src("kv/eval/a.go", "eval", `import _ "github.com/cairndb/cairn/kv/keys"`), ""},
		{"layers", src("internal/base/a.go", "base", `import _ "github.com/cairndb/cairn/api/metapb"`), ""},
		{"layers", src("node/a.go", "node", `import _ "github.com/cairndb/cairn/meta/desc"`), ""},
		{"layers", src("linearizability/sim/a.go", "sim", `import _ "github.com/cairndb/cairn/node"`), ""},

		{"layer table", map[string]string{architecture: table("")}, ""},
		{"layer table", map[string]string{architecture: table("| L4 | gone |\n")}, "update one of them"},
		{"layer table",
			map[string]string{architecture: strings.Replace(table(""), "| L8 | node |", "| L3 | node |", 1)},
			"does not list node in L8"},

		{"postgres layers", src("agents/postgres/internal/other/a.go", "other", ""), "has no row"},
		{"postgres layers", src("agents/postgres/internal/primary/a.go", "primary",
			`import _ "github.com/cairndb/cairn/agents/postgres/internal/standby"`), "not below it"},
		{"postgres layers", src("agents/postgres/internal/primary/a.go", "primary",
			`import _ "github.com/cairndb/cairn/agents/postgres/internal/local"`), ""},

		{"foreign imports", src("node/store/a.go", "store", `import _ "github.com/cockroachdb/pebble/v2"`),
			"Engine interface"},
		{"foreign imports", src("kv/engine/a.go", "engine", `import _ "github.com/cockroachdb/pebble/v2/vfs"`), ""},
		{"foreign imports", src("node/store/a.go", "store", `import _ "go.etcd.io/raft/v3"`), "only raftgroup steps"},
		{"foreign imports", src("node/store/a.go", "store", `import _ "go.etcd.io/raft/v3/raftpb"`), ""},
		{"foreign imports", src("node/a.go", "node", `import _ "github.com/spf13/cobra"`), "parses the flags"},
		{"foreign imports", src("node/a.go", "node", `import _ "github.com/prometheus/client_golang/prometheus"`),
			"plain counters"},
		{"foreign imports", src("allocator/a.go", "allocator", `import _ "google.golang.org/protobuf/proto"`),
			"standard library"},
		{"foreign imports", src("allocator/a.go", "allocator", `import _ "sort"`), ""},

		{"deletion", src("agents/etcd/a.go", "etcd", "import \"os\"\nvar f = os.RemoveAll"), "datadir.Dir"},
		{"deletion", src("shard/supervisor/a.go", "supervisor", "import \"syscall\"\nvar f = syscall.Unlink"),
			"datadir.Dir"},
		{"deletion", src("shard/supervisor/disk/a.go", "disk", "import \"os\"\nvar f = os.Remove"), "datadir.Dir"},
		{"deletion", src("shard/supervisor/disk/remove.go", "disk", "import \"os\"\nvar f = os.Remove"), ""},
		{"deletion", src("node/a.go", "node", "import \"os\"\nvar f = os.RemoveAll"), ""},

		{"packages", src("node/util/a.go", "util", "// Package util is this."), "rename the package"},
		{"packages", src("node/a/b/c/a.go", "c", ""), "three levels deep"},
		{"packages", map[string]string{"node/a/a.go": "package a\n"}, "comment is missing"},
		{"packages", map[string]string{"node/a/doc.go": "// Package a is this.\npackage a\n\ntype T int\n"},
			"only the package comment"},

		{"core", src("meta/a.go", "meta", `import _ "sync"`), "no locks"},
		{"core", src("raftgroup/a.go", "raftgroup", "func f() { go f() }"), "goroutine in the core"},
		{"core", src("kv/keys/a.go", "keys", "var c chan int"), "channel in the core"},
		{"core", src("kv/eval/a.go", "eval", `import _ "math/rand/v2"`), "base.Rand"},
		{"core", src("meta/a.go", "meta", `import _ "google.golang.org/grpc/codes"`), "typed errors"},
		{"core", src("node/a.go", "node", "import _ \"sync\"\nfunc f() { go f() }"), ""},

		{"clock", src("transport/a.go", "transport", "import \"time\"\nvar t = time.Now()"), "base.Instant"},
		{"clock", src("transport/a.go", "transport", "import \"time\"\nvar d time.Duration = time.Second"), ""},
		{"clock", src("transport/a.go", "transport", "import \"math/rand/v2\"\nvar r = rand.IntN(3)"),
			"not reproducible"},
		{"clock", src("transport/a.go", "transport", "import \"math/rand/v2\"\nvar r = rand.New(nil)"), ""},
		{"clock", src("node/a.go", "node", "import \"time\"\nvar t = time.Now()"), ""},

		{"backoff", src("node/a.go", "node", "func f() { s.pause = min(max(2*s.pause, 1), 9) }"), "base.Backoff"},
		{"backoff", src("node/a.go", "node", "func f() { size = min(2*size, 9) }"), ""},

		{"dial", src("node/a.go", "node", "import \"google.golang.org/grpc\"\nvar f = grpc.NewClient"), "HTTPS_PROXY"},
		{
			"durable", src("node/a.go", "node", "import \"github.com/google/renameio/v2\"\nvar f = renameio.WriteFile"),
			"platform.WriteFile",
		},
		{"dial", src("node/a_test.go", "node", "import \"google.golang.org/grpc\"\nvar f = grpc.NewClient"), ""},

		{"one effect", src("node/a.go", "node", "func f() { if cancel(); err != nil {} }"), "separate line"},
		{"one effect", src("node/a.go", "node", "func f() { if c.at = 0; !ok {} }"), "separate line"},
		{"one effect", src("node/a.go", "node", "func f() { if n++; n > 3 {} }"), "separate line"},
		{"one effect", src("node/a.go", "node", "func f() { switch n = g(); n {} }"), "separate line"},
		{"one effect", src("node/a.go", "node", "func f() { if c.at, err = g(); err != nil {} }"), "separate line"},
		{"one effect", src("node/a.go", "node", "func f() { if n, err = g(); err != nil {} }"), ""},
		{"one effect", src("node/a.go", "node", "func f() { if n := g(); n > 3 {} }"), ""},
		{"sleep", src("node/a_test.go", "node", "import \"time\"\nfunc f() { time.Sleep(1) }"), "wait for the event"},
		{"sleep", src("node/a.go", "node", "import t \"time\"\nfunc f() { t.Sleep(1) }"), "wait for the event"},
		{"sleep",
			src("node/a_test.go", "node",
				"import (\n\"testing/synctest\"\n\"time\"\n)\nfunc f() { time.Sleep(1); synctest.Wait() }"), ""},
		{"sleep",
			src("node/a_test.go", "node",
				"import (\n\"testing/synctest\"\n\"time\"\n)\nfunc f() { time.Sleep(1) }\nfunc g() { synctest.Wait() }"),
			"wait for the event"},
		{"error text", src("node/a.go", "node", `var b = err.Error() == "EOF"`), "errors.Is"},
		{"error text", src("node/a.go", "node", `var b = text != ErrGone.Error()`), "errors.Is"},
		{"error text", src("node/a.go", "node", `var b = strings.HasPrefix(st.Message(), x)`), "errors.Is"},
		{"error text", src("node/a.go", "node", `func f() { s := err.Error(); re.MatchString(s) }`), "errors.Is"},
		{"error text", src("node/a.go", "node", `func f() { switch err.Error() {} }`), "errors.Is"},
		{"error text", src("node/a.go", "node", `var b = strings.HasPrefix(reason, "accepts")`), "errors.Is"},
		{"error text", src("node/a.go", "node", `var b = re.MatchString(p.GetCause())`), "errors.Is"},
		{"error text", src("node/a.go", "node", `var b = err.Error() != logged`), ""},
		{"init", src("node/a.go", "node", "func init() {}"), "constructor"},
		{"init", src("node/a.go", "node", "type t int\nfunc (t) init() {}"), ""},
		{"unfinished", src("node/a.go", "node", "// TO"+"DO: more"), "open an issue"},
		{"unfinished", map[string]string{"docs/a.md": "FIX" + "ME\n"}, "open an issue"},
		{"unfinished", map[string]string{"docs/a.md": "a\n<<<<<<< HEAD\nb\n"}, "open an issue"},

		{"size", map[string]string{"meta/a.go": "package meta\n" + strings.Repeat("\n", maxFileLines)},
			"split it by topic"},
		{"size", map[string]string{"meta/a_test.go": "package meta\n" + strings.Repeat("\n", maxFileLines)}, ""},
		{"size", map[string]string{"meta/a.go": long}, ""},
		{"width", withLine("\t// ", 113, ""), ""},
		{"width", withLine("\t// ", 114, ""), "121 columns"},
		{"width", withLine("// https://", 120, ""), ""},
		{"width", withLine("var s =\n\"", 120, `"`), ""},
		{"width", withLine("var s = `\n", 121, "\n`"), ""},
		{"width", withLine("var s = f(`\n", 120, "`, 1)"), "break the line"},
		{"width", withLine(`var s = f("`, 120, `")`), "break the line"},
		{"size", map[string]string{"meta/a.go": strings.Replace(long, "println()", "println()\n", 1)},
			"move its steps"},

		{"docs", map[string]string{"docs/a.md": "[b](b.md)\n"}, "no such file"},
		{"docs", map[string]string{"docs/a.md": "# One\n[b](#two)\n"}, "no such heading"},
		{"docs", map[string]string{"docs/a.md": "# Two words\n[b](#two-words) [c](a.md) [d](https://x.y/z)\n"}, ""},
		{"docs", map[string]string{"docs/a.md": "see `meta/route`\n"}, "does not exist"},
		{"docs", map[string]string{"docs/a.md": "```\nsee `meta/route`\n```\n"}, ""},
		{"docs", doc("`meta/route.Find` `meta/route.T.M` `meta/route/a.go` `meta/*/a.go`"), ""},
		{"docs", doc("`meta/route.Lost`"), "no such symbol"},
		{"docs", doc("`meta/route.T.N()`"), "no such symbol"},

		{"dependencies", mod("", "import _ \"x.y/z/w\""), "has no row"},
		{"dependencies", mod("| `x.y/z` |\n", ""), "is not imported"},
		{"dependencies", mod("| `x.y/z` |\n| `x.y/old` |\n", "import _ \"x.y/z\""), "is not a dependency"},
		{"dependencies", mod("| `x.y/z` |\n", "import _ \"x.y/z\""), ""},

		{"generated", map[string]string{"api/a.pb.go": "package a\n", "api/a.proto": "syntax\n"},
			"is missing: run make generate"},
		{"generated", map[string]string{"api/a.pb.go": "// Code generated by x. DO NOT EDIT.\n\npackage a\n"},
			".proto file is missing"},
		{"generated", map[string]string{"api/a.pb.gw.go": "// Code generated by x. DO NOT EDIT.\n\npackage a\n"},
			".proto file is missing"},
		{"generated",
			map[string]string{
				"api/a.pb.gw.go": "// Code generated by x. DO NOT EDIT.\n\npackage a\n",
				"api/a.proto":    "syntax\n",
			}, ""},
		{"generated", src("api/a.go", "a", ""), "handwritten code"},
		{"limits", src(limits, "base", "const A = 1"), "the reason for the value"},
		{"limits", src(limits, "base", "const (\n// A and B bound a thing, because of a reason.\nA = 1\nB = 2\n)"), ""},
		{"limits", src("node/a.go", "node", ""), "file is missing"},
		{"limits", src(limits, "base", "var A = 1"), "only constants"},
		{"licence", map[string]string{"LICENSE": "MIT"}, "restore it"},

		{"makefile", map[string]string{"Makefile": strings.Repeat("a: ## do a\n", maxMakeTargets)}, ""},
		{"makefile", map[string]string{"Makefile": strings.Repeat("a: ## do a\n", maxMakeTargets+1)}, "merge variants"},
		{"makefile", map[string]string{"Makefile": "a:\nb: a ## do b\n"}, "make help omits a"},
		{"makefile", map[string]string{"Makefile": "a: ## do a\n", "a.md": "`make a b N=1`"}, "no target b"},
		{"makefile",
			map[string]string{"Makefile": "test-servers.ci = $(MARKED)\n", "a_test.go": "//test:ci\npackage a"}, ""},
		{"makefile", src("node/a_test.go", "node", "//test:typo"), "no suite runs this mark"},

		{"language", src("transport/a.go", "transport", "// f say"+"s\n// whether it is.\nfunc f() {}"),
			"reports whether"},
		{"language", src("transport/a.go", "transport", "var s = `it goes"+" on`"), "continues"},
		{"language", src("transport/a.go", "transport", "var begu"+"n int"), ""},
		{"language", map[string]string{"README.md": "Who" + "ever reads\n"}, "name the component"},
		{"language", map[string]string{"CHANGELOG.md": "Who" + "ever reads\n"}, ""},
	} {
		t.Run(fmt.Sprintf("%s/%s", c.rule, c.want), func(t *testing.T) { checkRule(t, c.rule, c.files, c.want) })
	}
}

func checkRule(t *testing.T, name string, contents map[string]string, want string) {
	files := fstest.MapFS{}
	for p, text := range contents {
		files[p] = &fstest.MapFile{Data: []byte(text)}
	}
	tree, err := load(files)
	if err != nil {
		t.Fatal(err)
	}
	for _, rule := range rules {
		if rule.name != name {
			continue
		}
		found := rule.check(tree, files)
		switch {
		case want == "" && len(found) > 0:
			t.Errorf("got %v, want no findings", found)
		case want != "" && (len(found) != 1 || !strings.Contains(found[0].String(), want)):
			t.Errorf("got %v, want one finding with %q", found, want)
		}
		return
	}
	t.Fatalf("unknown rule %q", name)
}

// src returns a tree with one Go file.
func src(path, pkg, body string) map[string]string {
	return map[string]string{path: fmt.Sprintf("// Package %s is here.\npackage %s\n\n%s\n", pkg, pkg, body)}
}

// table returns the correct table of layers, followed by more rows.
func table(more string) string {
	var b strings.Builder
	for _, f := range layers {
		fmt.Fprintf(&b, "| L%d | %s |\n", f.layer, strings.Join(f.packages, ", "))
	}
	return b.String() + more
}

// doc returns a tree with a document, and a package that it may name.
func doc(text string) map[string]string {
	return map[string]string{
		"docs/a.md":       text,
		"meta/route/a.go": "package route\n\nfunc Find() {}\n\ntype T struct{}\n\nfunc (*T) M() {}\n",
	}
}

// mod returns a tree with one dependency.
func mod(rows, imports string) map[string]string {
	return map[string]string{
		"go.mod":     "module m\n\nrequire (\n\tx.y/z v1.0.0\n\tx.y/far v1.0.0 // indirect\n)\n",
		dependencies: rows,
		"node/a.go":  "package node\n\n" + imports + "\n",
	}
}

// withLine returns a tree with one Go file, which has n letters between two pieces of text.
func withLine(before string, n int, after string) map[string]string {
	return map[string]string{"meta/a.go": "package meta\n" + before + strings.Repeat("ä", n) + after + "\n"}
}
