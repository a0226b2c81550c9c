package tidy

import (
	"go/ast"
	"go/token"
	"regexp"
	"sort"
	"strings"
)

// core lists the deterministic packages: they take events and return effects, so a run can be replayed from its seed.
var core = []string{
	"raftgroup", "meta", "allocator", "kv/eval", "kv/keys", "internal/base", "cmd/cairn-kube/internal/decide",
	"agents/postgres/internal/durable",
}

// coreImports are banned in the core, except in its tests.
var coreImports = map[string]string{
	"sync":                   "each range is owned by one loop, so the core needs no locks",
	"sync/atomic":            "each range is owned by one loop, so the core shares nothing",
	"math/rand":              "use the base.Rand passed by the caller",
	"math/rand/v2":           "use the base.Rand passed by the caller",
	"crypto/rand":            "use the base.Rand passed by the caller",
	"os":                     "the core does no I/O: return an effect",
	"net":                    "the core does no I/O: return an effect",
	"syscall":                "the core does no I/O: return an effect",
	"golang.org/x/sys":       "the core does no I/O: return an effect",
	"log":                    "return reasons and events, which the node layer logs",
	"context":                "the core never blocks, so there is nothing to cancel",
	"google.golang.org/grpc": "return typed errors, which node/service maps to gRPC codes",
}

// clock lists the functions of package time that read a clock or wait for one.
var clock = []string{"Now", "Since", "Until", "After", "AfterFunc", "NewTimer", "NewTicker", "Tick", "Sleep"}

// clockAllowed lists the files below L4 that may read a clock, wait, or draw random numbers, with the reason. A replay
// does not run them.
var clockAllowed = map[string]string{
	"shard/agent/leasememory.go": "other users must not guess the name of a lease file",
	"kv/engine/diskfaults.go":    "injects delays of a slow disk in tests of real processes",
	"kv/engine/reserve.go":       "pauses compactions on a full disk",
	"client/clock.go":            "a session renews its lease, and tracks how long it is valid",
	"client/pause.go":            "backoff between retries, with jitter against synchronized clients",
	"internal/batch/sender.go":   "a client renews its streams, and pauses after one has broken",
	"internal/batch/stream.go":   "a call carries the time until its deadline",
	"internal/dial/monitor.go":   "pings a peer that has been silent",
	"shard/owner.go":             "runs the functions of a service, with a watchdog and backoff",
	"shard/ownership.go":         "an owner waits for its lease",
	"shard/hosts/hosts.go":       "a connection does not wait for a name server that is silent",
	"shard/pools/pools.go":       "a storage does not wait for a disk that hangs",
	"transport/peer.go":          "backoff before a reconnect, with jitter against synchronized nodes",
	"node/tracing/operation.go":  "ids of spans, which decide nothing",
}

// ruleCore: the core has no goroutines, locks, I/O, or random source of its own.
func ruleCore(t *tree) (found []finding) {
	t.written(func(s *source) {
		if !underAny(s.dir, core) || strings.HasSuffix(s.dir, "test") {
			return
		}
		s.imports(func(p string, spec *ast.ImportSpec) {
			for banned, why := range coreImports {
				if under(p, banned) && !longerBan(p, banned) {
					found = append(found, t.at(spec.Pos(), "the core must not import %s: %s", p, why))
				}
			}
		})
		ast.Inspect(s.ast, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.GoStmt:
				found = append(found,
					t.at(n.Pos(), "goroutine in the core: return an effect, which the node layer executes"))
			case *ast.ChanType:
				found = append(found,
					t.at(n.Pos(), "channel in the core: take events as arguments, and return effects"))
			}
			return true
		})
	})
	return found
}

// longerBan reports whether a more specific entry than banned matches p. One finding is enough.
func longerBan(p, banned string) bool {
	for other := range coreImports {
		if len(other) > len(banned) && under(p, other) {
			return true
		}
	}
	return false
}

// ruleClock: packages below L4 do not read a clock, except the files of clockAllowed.
func ruleClock(t *tree) (found []finding) {
	t.written(func(s *source) {
		layer, _, _ := layerOf(s.dir)
		if layer >= 4 || clockAllowed[s.path] != "" || strings.HasSuffix(s.dir, "test") {
			return
		}
		found = append(found, t.calls(s, "time", clock,
			"below L4, take the time as an argument (base.Instant), and return an effect to wait")...)
		for _, random := range []string{"math/rand", "math/rand/v2"} {
			found = append(found,
				t.calls(s, random, nil, "the global source is not reproducible: use a seeded base.Rand")...)
		}
		found = append(found, t.calls(s, "crypto/rand", nil, "create random ids in node, and pass them down")...)
	})
	return found
}

// ruleSleep: no code sleeps, including tests. In functions that use synctest, and in the simulated kernel, Sleep
// advances a simulated clock, and is allowed.
func ruleSleep(t *tree) (found []finding) {
	for _, s := range t.source {
		for _, d := range s.ast.Decls {
			if len(t.callsIn(s, d, "testing/synctest", nil, "")) == 0 && s.dir != "linearizability/virtual" {
				found = append(found, t.callsIn(s, d, "time", []string{"Sleep"},
					"wait for the event instead: a channel, a condition variable, or a timer in a select")...)
			}
		}
	}
	return found
}

// ownDialers may build gRPC connections. Except for internal/dial, they stand for the programs of Cairn's users.
var ownDialers = []string{"internal/dial", "examples", "bench", "linearizability"}

// ruleDial: one package builds all gRPC connections, so that none lacks an option.
func ruleDial(t *tree) (found []finding) {
	banned := []string{"NewClient", "Dial", "DialContext", "WithKeepaliveParams", "KeepaliveParams"}
	t.written(func(s *source) {
		if !underAny(s.dir, ownDialers) {
			found = append(found, t.calls(s, "google.golang.org/grpc", banned,
				"use internal/dial, which ignores HTTPS_PROXY and the wall clock")...)
		}
	})
	return found
}

// ruleDurable: a file that is replaced survives a loss of power. The library renames it, but syncs no directory.
func ruleDurable(t *tree) (found []finding) {
	t.written(func(s *source) {
		if s.dir == "internal/platform" {
			return
		}
		for _, pkg := range []string{"github.com/google/renameio/v2", "github.com/google/renameio/v2/maybe"} {
			found = append(found, t.calls(s, pkg, []string{"WriteFile"},
				"use platform.WriteFile, which also syncs the directory")...)
		}
	})
	return found
}

// deleters are the files of the kit through which all agents delete.
var deleters = []string{
	"shard/supervisor/datadir/datadir.go", "shard/supervisor/datadir/scratch.go", "shard/supervisor/disk/remove.go",
}

// ruleDeletion: agents and their kit delete nothing by themselves, because only datadir.Dir looks at what it deletes.
func ruleDeletion(t *tree) (found []finding) {
	const instead = "use datadir.Dir for data, datadir.RemoveScratch for a temporary directory, or disk.RemoveFile"
	lowLevel := []string{"Unlink", "Unlinkat", "Rmdir"}
	t.written(func(s *source) {
		if !underAny(s.dir, []string{"agents", "shard/supervisor"}) || strings.HasSuffix(s.dir, "test") ||
			contains(deleters, s.path) {
			return
		}
		found = append(found, t.calls(s, "os", []string{"Remove", "RemoveAll", "OpenRoot"}, instead)...)
		found = append(found, t.calls(s, "syscall", lowLevel, instead)...)
		found = append(found, t.calls(s, "golang.org/x/sys/unix", lowLevel, instead)...)
	})
	return found
}

// calls finds uses of the named functions of a package, or of all functions if names is nil. It ignores the
// constructors of math/rand's seeded sources.
func (t *tree) calls(s *source, pkg string, names []string, instead string) []finding {
	return t.callsIn(s, s.ast, pkg, names, instead)
}

// callsIn is like calls, but searches only a part of the file.
func (t *tree) callsIn(s *source, part ast.Node, pkg string, names []string, instead string) (found []finding) {
	imported := s.imported()
	ast.Inspect(part, func(n ast.Node) bool {
		sel, ok := n.(*ast.SelectorExpr)
		if !ok {
			return true
		}
		id, ok := sel.X.(*ast.Ident)
		if !ok || imported[id.Name] != pkg {
			return true
		}
		if names != nil && !contains(names, sel.Sel.Name) ||
			strings.HasPrefix(pkg, "math/rand") && seeded.MatchString(sel.Sel.Name) {
			return true
		}
		found = append(found, t.at(sel.Pos(), "%s.%s: %s", pkg, sel.Sel.Name, instead))
		return true
	})
	return found
}

var seeded = regexp.MustCompile(`^(New.*|Rand|Source|Source64|PCG|ChaCha8|Zipf)$`)

// ruleInit: there are no init functions, except where gRPC allows a registration only during initialization.
func ruleInit(t *tree) (found []finding) {
	t.written(func(s *source) {
		for _, d := range s.ast.Decls {
			if f, ok := d.(*ast.FuncDecl); ok && f.Recv == nil && f.Name.Name == "init" &&
				s.path != "client/balancer.go" {
				found = append(found, t.at(f.Pos(), "init function: use a constructor"))
			}
		}
	})
	return found
}

// unfinished matches markers of unfinished work and of unresolved merge conflicts. The pattern is concatenated so that
// the rule does not match itself.
var unfinished = regexp.MustCompile(`\b(TO` + `DO|FIX` + `ME|XX` + `X|HA` + `CK)\b|^[<>]{7} `)

// ruleUnfinished: unfinished work is tracked in issues, not in the code.
func ruleUnfinished(t *tree) (found []finding) {
	for p, text := range t.text {
		for i, line := range strings.Split(text, "\n") {
			if m := unfinished.FindString(line); m != "" {
				found = append(found, finding{
					where(p, i),
					m + ": finish the work, or open an issue and delete the marker",
				})
			}
		}
	}
	sort.Slice(found, func(i, j int) bool { return found[i].where < found[j].where })
	return found
}

// Limits that keep a function on one screen, and a file to one topic.
const (
	maxFileLines     = 700
	maxFunctionLines = 110
)

// ruleSize: files and functions respect the limits.
func ruleSize(t *tree) (found []finding) {
	t.written(func(s *source) {
		if s.lines > maxFileLines {
			found = append(found, finding{
				s.path,
				plural(s.lines, "line") + ", more than " + plural(maxFileLines, "line") + ": split it by topic",
			})
		}
		for _, d := range s.ast.Decls {
			f, ok := d.(*ast.FuncDecl)
			if !ok || f.Body == nil {
				continue
			}
			if n := t.line(f.Body.Rbrace) - t.line(f.Body.Lbrace) - 1; n > maxFunctionLines {
				found = append(found, t.at(f.Pos(), "%s has %d lines, more than %d: move its steps to functions",
					f.Name.Name, n, maxFunctionLines))
			}
		}
	})
	return found
}

func (t *tree) line(p token.Pos) int { return t.fset.Position(p).Line }
