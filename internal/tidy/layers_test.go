package tidy

import (
	"go/ast"
	"path"
	"regexp"
	"slices"
	"sort"
	"strconv"
	"strings"
)

// layers is the table of layers in docs/explanation/architecture.md, lowest layer first. A package imports only
// packages of lower layers. All packages below one entry count as one unit; the longest matching entry applies.
var layers = []struct {
	layer    int
	packages []string
	sees     []string // if set, the only packages of lower layers that may be imported
}{
	{layer: 0, packages: []string{"api", "internal/kvpb", "internal/nodepb"}},
	{layer: 0, packages: []string{"internal/freeport", "internal/histogram", "internal/tidy"}},
	{layer: 0, packages: []string{"internal/dial"}},
	{layer: 0, packages: []string{"internal/assert", "internal/base"}},
	{layer: 0, packages: []string{"internal/memory", "internal/platform"}},
	{layer: 1, packages: []string{"internal/loopdisk"}},
	{layer: 1, packages: []string{"internal/batch", "internal/caller"}},
	{layer: 1, packages: []string{"kv", "raftgroup", "transport", "allocator"}},
	{layer: 1, packages: []string{"shard"}, sees: []string{"api"}},
	{layer: 2, packages: []string{"meta"}, sees: []string{"kv", "raftgroup", "allocator", "internal", "api"}},
	{layer: 2, packages: []string{"internal/agentwire"}, sees: []string{"api", "shard"}},
	{layer: 3, packages: []string{"shard/hosts"}, sees: []string{}},
	{layer: 3, packages: []string{"shard/pools"}, sees: []string{"shard", "internal/platform"}},
	{layer: 3, packages: []string{"shard/agent"}, sees: []string{"api", "shard", "internal"}},
	{layer: 3, packages: []string{"node/tracing"}},
	{layer: 3, packages: []string{"client"}, sees: []string{"internal", "api", "meta/route", "shard"}},
	{layer: 3, packages: []string{"linearizability", "linearizability/growth"}, sees: []string{"internal", "api"}},
	{layer: 3, packages: []string{"node/recorder"}},
	{layer: 3, packages: []string{"internal/policytable"}, sees: []string{"meta"}},
	{layer: 3, packages: []string{"internal/shardstatus"}, sees: []string{"api", "internal/base", "meta"}},
	{layer: 4, packages: []string{"internal/await"}, sees: []string{"api", "internal", "meta"}},
	{layer: 8, packages: []string{"internal/provision"}},
	{layer: 6, packages: []string{"shard/supervisor"}, sees: []string{"api", "shard", "internal"}},
	{layer: 4, packages: []string{"examples/shardkv"}, sees: []string{"api", "client", "shard"}},
	{
		layer:    7,
		packages: []string{"agents/postgres"},
		sees:     []string{"shard", "internal/assert", "internal/base"}, // ruleAgents leaves internal/base to tests
	},
	{
		layer:    7,
		packages: []string{"agents/etcd"},
		sees:     []string{"api", "client", "shard", "internal/assert"},
	},
	{layer: 7, packages: []string{"agents/valkey"}, sees: []string{"shard", "internal/assert"}},
	{layer: 4, packages: []string{"internal/periodic"}, sees: []string{"internal/base"}},
	{layer: 4, packages: []string{"internal/stall"}, sees: []string{}},
	{layer: 4, packages: []string{"internal/testnet"}, sees: []string{"internal/base", "internal/platform"}},
	{layer: 4, packages: []string{"node/store"}},
	{layer: 4, packages: []string{"node/sysrecords"}},
	{layer: 4, packages: []string{"node/events"}},
	{layer: 4, packages: []string{"internal/logqueue"}, sees: []string{}},
	{layer: 4, packages: []string{"internal/warnfile"}, sees: []string{"api", "internal/platform"}},
	{layer: 5, packages: []string{"internal/daemon"}, sees: []string{"internal/logqueue"}},
	{layer: 4, packages: []string{"linearizability/virtual"}, sees: []string{"linearizability", "internal/assert"}},
	{layer: 4, packages: []string{"node/security/pki"}},
	{layer: 4, packages: []string{"node/rest"}, sees: []string{"api"}},
	{layer: 5, packages: []string{"linearizability/elastic"}},
	{layer: 5, packages: []string{"node/router"}},
	{
		layer:    5,
		packages: []string{"internal/rig"},
		sees:     []string{"api", "internal/dial", "internal/platform", "internal/policytable", "node/events"},
	},
	{layer: 5, packages: []string{"shard/shardtest"}, sees: []string{"api", "shard", "internal", "examples/shardkv"}},
	{
		layer:    6,
		packages: []string{"shard/faulttest"},
		sees:     []string{"api", "client", "shard", "internal", "linearizability/growth"},
	},
	{layer: 5, packages: []string{"linearizability/splitprobe", "linearizability/raftprobe"}},
	{layer: 6, packages: []string{"node/security/authz"}},
	{layer: 6, packages: []string{"node/membership"}},
	{layer: 6, packages: []string{"node/security/authn"}},
	{layer: 6, packages: []string{"node/security/vault"}},
	{layer: 6, packages: []string{"node/declare"}},
	{layer: 6, packages: []string{"node/drills"}},
	{layer: 6, packages: []string{"node/shards"}},
	{layer: 6, packages: []string{"node/placement"}},
	{layer: 6, packages: []string{"node/ranges"}},
	{layer: 6, packages: []string{"node/lease"}},
	{layer: 6, packages: []string{"node/watch"}},
	{layer: 6, packages: []string{"node/routefeed"}},
	{layer: 6, packages: []string{"node/operations"}},
	{layer: 6, packages: []string{"node/configsync"}},
	{layer: 6, packages: []string{"node/maintenance"}},
	{layer: 6, packages: []string{"node/inspect"}},
	{layer: 6, packages: []string{"node/console"}},
	{layer: 7, packages: []string{"node/service", "node/etcdapi", "node/admin", "node/server"}},
	{layer: 8, packages: []string{"node"}},
	{layer: 9, packages: []string{"linearizability/sim", "linearizability/jepsen"}},
	{layer: 9, packages: []string{"cairntest"}},
	{layer: 9, packages: []string{"."}},
	{layer: 10, packages: []string{"examples"}, sees: []string{".", "api", "client", "examples/shardkv", "shard"}},
	{layer: 10, packages: []string{"cmd", "examples/shardkv/cmd", "linearizability/cmd"}},
}

// sameLayer lists permitted imports within a layer.
var sameLayer = map[string][]string{
	"internal/base":   {"api"},
	"internal/kvpb":   {"api"},
	"internal/memory": {"internal/assert"},
	"internal/nodepb": {"api", "internal/kvpb"},
	"internal/tidy":   {"internal/base"},
	"node":            {"internal/provision"},
	"node/admin":      {"node/service"},
	"node/console":    {"node/inspect"},
	"node/etcdapi":    {"node/service"},
	"node/inspect":    {"node/membership"},
	"node/server":     {"node/service", "node/etcdapi", "node/admin"},
	"node/store":      {"internal/periodic"},
}

// harnesses are the packages that exist only to run tests, so they may import internal/rig like a test.
var harnesses = []string{"shard/faulttest", "linearizability/jepsen"}

// raftValues are the packages of Raft that contain only values and pure functions.
var raftValues = []string{
	"go.etcd.io/raft/v3/raftpb", "go.etcd.io/raft/v3/confchange",
	"go.etcd.io/raft/v3/quorum", "go.etcd.io/raft/v3/tracker",
}

// foreign restricts the import of third-party modules to some packages, including their tests. The reason is part of
// the message.
var foreign = []struct {
	imports string   // this import path and everything below it
	except  []string // import paths below it that are exempt
	only    []string
	why     string
}{
	{"github.com/cockroachdb/pebble", nil, []string{"kv/engine", "examples"},
		"use the Engine interface of kv/engine"},
	{"github.com/prometheus", nil, []string{"node/server", "agents", "shard/supervisor"},
		"use plain counters, which node/server exports"},
	{"go.opentelemetry.io/otel", nil, []string{"node/tracing"},
		"use node/tracing, which costs nothing while tracing is off"},
	{"github.com/spf13", nil, []string{"cmd", "examples/shardkv/cmd", "linearizability/cmd", "shard/supervisor"},
		"cmd/cairn parses the flags, and passes a Config"},
	{"k8s.io", nil, []string{"cmd/cairn-kube"},
		"the sidecar is a separate program, so that neither cairn nor an embedded node links Kubernetes' client"},
	{"go.etcd.io/raft/v3", raftValues, []string{"raftgroup", "examples", "linearizability/raftprobe"},
		"only raftgroup steps Raft; others may use its messages (raftpb) and pure functions"},
}

// closed packages import only the listed packages and the standard library.
var closed = map[string][]string{
	"allocator":     {modulePath + "/internal/assert", modulePath + "/internal/base"},
	"internal/base": {modulePath + "/api"},
	"internal/tidy": {modulePath + "/internal/base"},
	// The oracle judges the planner and the diagnosis, so it must not share their code.
	"linearizability/jepsen/oracle": {
		modulePath + "/api", modulePath + "/examples/shardkv/kvpb", modulePath + "/internal/base",
		modulePath + "/shard", modulePath + "/linearizability/jepsen/cluster", modulePath + "/linearizability/virtual",
	},
}

// layerOf returns the layer of a package, and the entry that matches it.
func layerOf(dir string) (layer int, entry string, sees []string) {
	layer = -1
	for _, f := range layers {
		for _, p := range f.packages {
			if under(dir, p) && len(p) > len(entry) {
				layer, entry, sees = f.layer, p, f.sees
			}
		}
	}
	return layer, entry, sees
}

// ruleLayers: imports within the repository respect the layers.
func ruleLayers(t *tree) (found []finding) {
	for _, s := range t.source {
		layer, entry, sees := layerOf(s.dir)
		if layer < 0 {
			found = append(found, t.at(s.ast.Package,
				"%s has no layer: add it to internal/tidy/layers_test.go and docs/explanation/architecture.md", s.dir))
			continue
		}
		isExample := under(s.dir, "examples") || strings.HasSuffix(s.path, "/example_test.go")
		s.imports(func(p string, spec *ast.ImportSpec) {
			dir, ours := strings.CutPrefix(p, modulePath+"/")
			if p == modulePath {
				dir, ours = ".", true
			}
			if !ours {
				return
			}
			to, toEntry, _ := layerOf(dir)
			switch {
			case toEntry == entry:
			case underAny(dir, []string{"internal/rig"}):
				if !s.test && !underAny(s.dir, harnesses) {
					found = append(found, t.at(spec.Pos(), "%s imports %s, which is only for tests", s.dir, dir))
				}
			case s.test && dir == "internal/freeport": // any test may reserve ports
			case s.test && dir == "internal/loopdisk": // or let a disk hang
			case s.test && dir == "internal/testnet": // or cut a link
			case s.test && dir == "shard/faulttest": // or inject faults
			case s.test && underAny(dir, []string{"internal/dial", "internal/provision"}): // or create a database
			case s.test && dir == "meta/shards/leadership" && entry == "shard/supervisor": // or elect the kit's copies
			case s.test && (dir == "." || dir == "cairntest") && isExample: // an example needs a node to run against
			case to == layer && !underAny(dir, sameLayer[entry]):
				found = append(found,
					t.at(spec.Pos(),
						"%s imports %s of the same layer L%d: declare an interface for it, and connect both in node",
						s.dir, dir, layer))
			case to > layer:
				found = append(found,
					t.at(spec.Pos(),
						"%s (L%d) imports %s of a higher layer (L%d): move the shared part down, or declare an interface here",
						s.dir, layer, dir, to))
			case to < layer && sees != nil && !underAny(dir, sees):
				found = append(found, t.at(spec.Pos(), "%s imports %s: of the lower layers, it may import only %s",
					s.dir, dir, strings.Join(sees, ", ")))
			}
		})
	}
	return found
}

// ruleAgents: the shipped agents and their commands import nothing that an agent in another module could not import.
// Assertions are exempt, because they let an agent do nothing that another one could not do.
func ruleAgents(t *tree) (found []finding) {
	t.written(func(s *source) {
		command, isCommand := strings.CutPrefix(s.dir, "cmd/cairn-")
		database, _, _ := strings.Cut(command, "/")
		hasAgent := func(other *source) bool { return other.dir == "agents/"+database }
		if !under(s.dir, "agents") && !(isCommand && slices.ContainsFunc(t.source, hasAgent)) {
			return
		}
		s.imports(func(p string, spec *ast.ImportSpec) {
			if under(p, modulePath+"/internal") && p != modulePath+"/internal/assert" {
				found = append(found, t.at(spec.Pos(), "an agent imports %s: use or extend shard/supervisor", p))
			}
		})
	})
	return found
}

// postgresLayers lists the packages of the PostgreSQL agent, lowest first. Those in one row do not import each other.
var postgresLayers = [][]string{
	{"backup", "durable", "pgurl", "pagestest"},
	{"server"},
	{"wal", "conf", "pages"},
	{"session"},
	{"local", "drill", "slots", "preflight"},
	{"archive", "localtest"},
	{"checks", "rebuild", "replace", "declare"},
	{"standby", "primary"},
	{"postgres"},
}

// rulePostgresLayers: a package of the PostgreSQL agent imports only those of lower rows in postgresLayers.
func rulePostgresLayers(t *tree) (found []finding) {
	const agent = "agents/postgres"
	rowOf := func(dir string) int {
		return slices.IndexFunc(postgresLayers, func(row []string) bool { return slices.Contains(row, path.Base(dir)) })
	}
	t.written(func(s *source) {
		if !under(s.dir, agent) {
			return
		}
		if rowOf(s.dir) < 0 {
			found = append(found, t.at(s.ast.Package, "%s has no row: add it to postgresLayers and %s",
				s.dir, architecture))
			return
		}
		s.imports(func(p string, spec *ast.ImportSpec) {
			if under(p, modulePath+"/"+agent) && rowOf(p) >= rowOf(s.dir) {
				found = append(found, t.at(spec.Pos(),
					"%s imports %s, which is not below it: move the shared part down, or pass it as a value",
					s.dir, path.Base(p)))
			}
		})
	})
	return found
}

// layerRow matches a row of the table in docs/explanation/architecture.md. Its packages are separated by commas.
var layerRow = regexp.MustCompile(`^\| L([0-9]+) \| ([^|]+) \|`)

// ruleLayerTable: the table in the documentation matches the enforced one.
func ruleLayerTable(t *tree) (found []finding) {
	written := map[string]string{}
	for _, line := range strings.Split(t.text[architecture], "\n") {
		if m := layerRow.FindStringSubmatch(line); m != nil {
			for _, p := range strings.Split(m[2], ",") {
				written[strings.TrimSpace(p)] = m[1]
			}
		}
	}
	for _, f := range layers {
		for _, p := range f.packages {
			if layer := strconv.Itoa(f.layer); written[p] != layer {
				found = append(found, finding{
					architecture,
					"the table of layers does not list " + p + " in L" + layer +
						": update it, or internal/tidy/layers_test.go",
				})
			}
			delete(written, p)
		}
	}
	for p, layer := range written {
		found = append(found, finding{
			architecture,
			"the table of layers lists " + p + " in L" + layer +
				", but internal/tidy/layers_test.go does not: update one of them",
		})
	}
	return found
}

// ruleForeign: third-party modules are imported only where foreign and closed permit it.
func ruleForeign(t *tree) (found []finding) {
	for _, s := range t.source {
		s.imports(func(p string, spec *ast.ImportSpec) {
			for _, f := range foreign {
				if under(p, f.imports) && !underAny(p, f.except) && !underAny(s.dir, f.only) {
					found = append(found, t.at(spec.Pos(), "only %s may import %s: %s",
						strings.Join(f.only, ", "), p, f.why))
				}
			}
			for dir, allowed := range closed {
				thirdParty := strings.Contains(strings.SplitN(p, "/", 2)[0], ".")
				if under(s.dir, dir) && !s.test && thirdParty && !under(p, modulePath+"/"+dir) &&
					!underAny(p, allowed) {
					found = append(found,
						t.at(spec.Pos(), "%s imports %s: it may use the standard library and %v only", dir, p, allowed))
				}
			}
		})
	}
	return found
}

// bannedNames are package names that do not describe the content.
var bannedNames = []string{"util", "utils", "common", "helper", "helpers", "impl", "misc", "shared", "lib"}

// rulePackages: packages have a proper name, depth and documentation.
func rulePackages(t *tree) (found []finding) {
	documented := map[string]bool{}
	files := map[string]*source{}
	for _, s := range t.source {
		if s.generated || s.test {
			continue
		}
		files[s.dir] = s
		if strings.HasSuffix(s.path, "/doc.go") && len(s.ast.Decls) > 0 {
			found = append(found, finding{
				s.path,
				"doc.go holds only the package comment: name the file after its declarations",
			})
		}
		if s.ast.Doc != nil && goodPackageDoc(s) {
			documented[s.dir] = true
		}
	}
	for dir, s := range files {
		name := s.ast.Name.Name
		for _, banned := range bannedNames {
			if name == banned || strings.Contains("/"+dir+"/", "/"+banned+"/") {
				found = append(found, finding{
					dir,
					"package name " + banned + " does not describe the content: rename the package",
				})
			}
		}
		if depthOf(dir) > 3 {
			found = append(found, finding{
				dir,
				"package directories are at most three levels deep: move the package up, or merge it",
			})
		}
		if !documented[dir] {
			found = append(found, finding{
				dir,
				"package comment is missing: start one with `// Package " + name + " ` (or `// Command `)",
			})
		}
	}
	sort.Slice(found, func(i, j int) bool { return found[i].where < found[j].where })
	return found
}

// depthOf returns the number of levels in a package's path. Directories that only group packages do not count.
func depthOf(dir string) (depth int) {
	for name := range strings.SplitSeq(dir, "/") {
		if name != "agents" && name != "cmd" && name != "internal" {
			depth++
		}
	}
	return depth
}

func goodPackageDoc(s *source) bool {
	want := "Package " + s.ast.Name.Name + " "
	if s.ast.Name.Name == "main" {
		want = "Command "
	}
	return strings.HasPrefix(s.ast.Doc.Text(), want)
}
