package e2e

import (
	"context"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// buildOlder builds a binary whose stores have an older Pebble format, and which therefore reads older table formats
// only.
func buildOlder(t *testing.T) string {
	t.Helper()
	source, err := filepath.Abs("../../kv/engine/format.go")
	if err != nil {
		t.Fatal(err)
	}
	code, err := os.ReadFile(source)
	if err != nil {
		t.Fatal(err)
	}
	const now, older = "const storeFormat = pebble.FormatValueSeparation",
		"const storeFormat = pebble.FormatTableFormatV6"
	if !strings.Contains(string(code), now) {
		t.Fatalf("%s does not contain %q: the store format was raised, choose the one before it here", source, now)
	}
	dir := t.TempDir()
	replaced, overlay, exe := filepath.Join(dir, "format.go"), filepath.Join(dir,
		"overlay.json"), filepath.Join(dir, "cairn")
	replace, err := json.Marshal(map[string]map[string]string{"Replace": {source: replaced}})
	if err != nil {
		t.Fatal(err)
	}
	for path, content := range map[string]string{
		replaced: strings.Replace(string(code), now, older, 1),
		overlay:  string(replace),
	} {
		if err := os.WriteFile(path, []byte(content), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	build := exec.Command("go", "build", "-overlay", overlay, "-o", exe, "github.com/cairndb/cairn/cmd/cairn")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("building the older binary: %v\n%s", err, out)
	}
	return exe
}

// During an upgrade, nodes with an older and a newer store format are in one cluster, and send each other snapshots.
func TestMixedStoreFormats(t *testing.T) {
	older := buildOlder(t)
	for name, exes := range map[string][]string{
		"newer sends to older": {binary, older, older},
		"older sends to newer": {older, binary, binary},
	} {
		t.Run(name, func(t *testing.T) {
			addrs := freeAddrs(t, len(exes))
			c := &cluster{t: t}
			for i, exe := range exes {
				args := []string{"--join", addrs[0]}
				if i == 0 {
					args = append(args, "--bootstrap-expect", "1")
				}
				p := newProc(t, addrs[i], addrs[i], args...)
				p.exe = exe
				c.procs = append(c.procs, p)
			}
			c.procs[0].start()
			c.waitReplicated(1)
			ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
			defer cancel()
			if _, err := c.client(addrs[0]).Put(ctx, "format", name); err != nil {
				t.Fatal(err)
			}
			for _, p := range c.procs[1:] {
				p.start()
			}
			c.waitReplicated(3)
			for _, p := range c.procs[1:] {
				if !strings.Contains(p.log.String(), "snapshot installed") {
					t.Errorf("%s has its replicas, but not from a snapshot", p.name)
				}
				if resp, err := c.client(p.addr).Get(ctx, "format"); err != nil ||
					len(resp.Kvs) != 1 || string(resp.Kvs[0].Value) != name {
					t.Errorf("%s: read %v, %v", p.name, resp, err)
				}
			}
		})
	}
}
