package tidy

import (
	"fmt"
	"go/ast"
	"go/token"
	"io/fs"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// This file has the rule that the kernel knows no database. Help texts and comments may name one as an example.

const databaseAdvice = "declare the difference in the agent's profile (shard/profile) instead"

// agentCode is where the product may know a database, and laboratory is not part of the product.
var (
	agentCode  = []string{"agents", "cmd/cairn-postgres", "cmd/cairn-valkey", "cmd/cairn-etcd"}
	laboratory = []string{"bench", "examples", "linearizability", "internal/rig"}
)

// kernelText lists the directories with product code in other languages than Go.
var kernelText = []string{"node/console/web/src", "deploy/chart/templates"}

var (
	// databaseWord matches a name as a word, also within an identifier. It lacks etcd, whose API the kernel serves.
	databaseWord = regexp.MustCompile(`(?i:postgres|valkey)|Redis($|[^a-z])|REDIS|(^|[^a-zA-Z])rediss?($|[^a-z])`)
	// databaseValue matches the whole of a string that selects a database, its program or its usual group.
	databaseValue = regexp.MustCompile(`(?i)^(cairn-)?(postgres(ql)?|pg|valkey|redis|etcd)$`)
	quotedWord    = regexp.MustCompile("[\"'`]([\\w-]+)[\"'`]")
)

// ruleDatabases: the product outside the agents neither imports an agent nor branches on the name of a database.
func ruleDatabases(t *tree, files fs.FS) (found []finding) {
	t.written(func(s *source) {
		if underAny(s.dir, agentCode) || underAny(s.dir, laboratory) {
			return
		}
		s.imports(func(p string, spec *ast.ImportSpec) {
			if under(p, modulePath+"/agents") {
				found = append(found, t.at(spec.Pos(), "%s imports the agent %s: %s", s.dir, p, databaseAdvice))
			}
		})
		ast.Inspect(s.ast, func(n ast.Node) bool {
			if name := databaseIn(n); name != "" {
				found = append(found, t.at(n.Pos(), "%s names a database: %s", name, databaseAdvice))
				return false
			}
			_, isImport := n.(*ast.ImportSpec)
			return !isImport
		})
	})
	for _, dir := range kernelText {
		found = append(found, databasesInText(files, dir)...)
	}
	return found
}

// databaseIn returns the identifier or the string by which a node names a database, or "".
func databaseIn(n ast.Node) string {
	var compared []ast.Expr
	switch n := n.(type) {
	case *ast.Ident:
		if databaseWord.MatchString(n.Name) {
			return n.Name
		}
	case *ast.BasicLit:
		if text := stringOf(n); databaseWord.MatchString(text) && !strings.Contains(text, " ") {
			return n.Value
		}
	case *ast.BinaryExpr:
		if n.Op == token.EQL || n.Op == token.NEQ {
			compared = []ast.Expr{n.X, n.Y}
		}
	case *ast.CaseClause:
		compared = n.List
	case *ast.KeyValueExpr:
		compared = []ast.Expr{n.Key}
	case *ast.ValueSpec: // a constant would hide the name from the other cases
		compared = n.Values
	case *ast.CallExpr:
		if f, ok := n.Fun.(*ast.SelectorExpr); ok && slices.Contains([]string{"strings", "slices"}, fmt.Sprint(f.X)) {
			compared = n.Args
		}
	}
	for _, e := range compared {
		if text := stringOf(e); databaseValue.MatchString(text) {
			return strconv.Quote(text)
		}
	}
	return ""
}

// stringOf returns the value of a string literal, or "".
func stringOf(e ast.Expr) (text string) {
	if literal, ok := e.(*ast.BasicLit); ok && literal.Kind == token.STRING {
		text, _ = strconv.Unquote(literal.Value) // the file has been parsed
	}
	return text
}

// databasesInText finds every name of a database in the files below dir, because it cannot tell code from comments.
func databasesInText(files fs.FS, dir string) (found []finding) {
	isValue := func(match []string) bool { return databaseValue.MatchString(match[1]) }
	err := fs.WalkDir(files, dir, func(p string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		data, err := fs.ReadFile(files, p)
		for i, line := range strings.Split(string(data), "\n") {
			quoted := quotedWord.FindAllStringSubmatch(line, -1)
			if databaseWord.MatchString(line) || slices.ContainsFunc(quoted, isValue) {
				found = append(found, finding{fmt.Sprint(p, ":", i+1), "the line names a database: " + databaseAdvice})
			}
		}
		return err
	})
	if err != nil {
		found = append(found, finding{dir, fmt.Sprint(err, ": update kernelText")})
	}
	return found
}

func TestRuleDatabases(t *testing.T) {
	const names, imports = "names a database", "imports the agent"
	const agent = `import _ "github.com/cairndb/cairn/agents/postgres/pgurl"`
	kube := src("cmd/cairn-kube/a.go", "main", `var b = name == "valkey"`)
	kube["cmd/cairn-kube/go.mod"] = "module kube"
	for _, c := range []struct {
		files map[string]string
		want  string
	}{
		{src("cmd/cairn/a.go", "main", agent), imports},
		{src("cmd/cairn/a_test.go", "main", agent), ""},
		{src("cmd/cairn-postgres/a.go", "main", agent), ""},
		{src("agents/valkey/a.go", "valkey", `var b = name == "valkey"`), ""},
		{kube, names},
		{src("node/a.go", "node", `var b = name != "etcd"`), names},
		{src("node/a.go", "node", `const group = "pg"`), names},
		{src("node/a.go", "node", `func f() { switch name { case "etcd": } }`), names},
		{src("node/a.go", "node", `var ports = map[string]int{"etcd": 2379}`), names},
		{src("node/a.go", "node", `var b = strings.HasSuffix(program, "cairn-etcd")`), names},
		{src("node/a.go", "node", `var b = re.MatchString("^postgresql://")`), names},
		{src("node/a.go", "node", `func isRedis() {}`), names},
		{src("node/a.go", "node", `var spareDisk, Rediscover, etcdKey = "such as postgres", "etcd's API", 1`), ""},
		{map[string]string{"node/console/web/src/a.tsx": "const b = entry.postgres"}, names},
		{map[string]string{"node/console/web/src/a.tsx": "const b = name === 'etcd'"}, names},
		{map[string]string{"deploy/chart/templates/_a.tpl": "{{ if .Values.valkey.enabled }}"}, names},
	} {
		for _, dir := range kernelText {
			c.files[dir+"/empty"] = ""
		}
		t.Run(c.want, func(t *testing.T) { checkRule(t, "databases", c.files, c.want) })
	}
}
