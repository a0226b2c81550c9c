package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"

	"github.com/cairndb/cairn/linearizability/mutants"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// program is a command, or the tests of a package.
type program struct {
	pkg     string // relative to the root of the module
	tests   bool
	tags    string // build tags of the tests
	virtual bool   // built for virtual time
}

// variant is one build of a program.
type variant struct {
	program
	separate *mutants.Mutant // a bug that the schemata do not include, or nil
}

// builder builds each variant once, when it is first needed. It is safe for concurrent use.
type builder struct {
	root, dir string
	schemata  *mutants.Schemata
	binaries  memo[variant, string]
	building  sync.Mutex // concurrent builds would compile the same packages twice
}

// memo remembers the results of computations. It is safe for concurrent use, and its zero value is empty.
type memo[K comparable, V any] struct{ results sync.Map }

func newBuilder(root string, all []*mutants.Mutant) (*builder, error) {
	schemata, err := mutants.NewSchemata(root, all)
	if err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("", "cairn-mutants-")
	return &builder{root: root, dir: dir, schemata: schemata}, err
}

func (b *builder) close() error { return os.RemoveAll(b.dir) }

// binary returns the path of a binary that has the bug if it runs with the bug's Env. bug may be nil. Unless the
// program is virtual, its overlay is in the same directory.
func (b *builder) binary(ctx context.Context, p program, bug *mutants.Mutant) (string, error) {
	v := variant{program: p}
	if !b.schemata.Includes(bug) {
		v.separate = bug
	}
	return b.binaries.get(v, func() (string, error) { return b.build(ctx, v) })
}

func (b *builder) build(ctx context.Context, v variant) (string, error) {
	b.building.Lock()
	defer b.building.Unlock()
	dir, err := os.MkdirTemp(b.dir, "")
	if err != nil {
		return "", err
	}
	sources := b.schemata.Sources
	if v.separate != nil {
		if sources, err = b.schemata.SourcesWith(v.separate); err != nil {
			return "", err
		}
	}
	binary := filepath.Join(dir, "program")
	args := []string{"build", "-o", binary}
	if v.tests {
		args = []string{"test", "-c", "-vet=off", "-tags", v.tags, "-o", binary}
	}
	if v.virtual {
		return binary, virtual.Build(ctx, b.root, dir, sources, append(args, v.pkg)...)
	}
	overlay, err := mutants.WriteOverlay(dir, sources)
	if err != nil {
		return "", err
	}
	cmd := exec.CommandContext(ctx, "go", append(args, "-ldflags=-w", "-overlay", overlay, v.pkg)...)
	cmd.Dir = b.root
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build %s: %w\n%s", v.pkg, err, out)
	}
	return binary, nil
}

// get returns the result of the first call of compute for the key.
func (m *memo[K, V]) get(key K, compute func() (V, error)) (V, error) {
	result, _ := m.results.LoadOrStore(key, sync.OnceValues(compute))
	return result.(func() (V, error))()
}
