package demo

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestDemoCommandPaths checks that the printed commands work when pasted into the user's shell.
func TestDemoCommandPaths(t *testing.T) {
	dir := t.TempDir()
	bin := filepath.Join(dir, "cairn")
	if cairn, etcdctl := commandPaths(bin); cairn != bin || etcdctl != "etcdctl" {
		t.Errorf("without etcdctl in the same directory: got %s, %s; want %s, etcdctl", cairn, etcdctl, bin)
	}
	if err := os.WriteFile(filepath.Join(dir, "etcdctl"), nil, 0o755); err != nil {
		t.Fatal(err)
	}
	if cairn, etcdctl := commandPaths(bin); cairn != bin || etcdctl != filepath.Join(dir, "etcdctl") {
		t.Errorf("with etcdctl in the same directory: got %s, %s; want both with their directory", cairn, etcdctl)
	}
	if cairn, etcdctl := commandPaths("cairn"); cairn != "cairn" || etcdctl != "etcdctl" {
		t.Errorf("from the PATH: got %s, %s; want cairn, etcdctl", cairn, etcdctl)
	}
}

func TestUsageSaysHowToGetEtcdctl(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("PATH", dir)
	if got := etcdctlHint("etcdctl"); !strings.Contains(got, "make etcdctl") {
		t.Errorf("without etcdctl: got %q, want a hint", got)
	}
	if err := os.WriteFile(filepath.Join(dir, "etcdctl"), nil, 0o755); err != nil {
		t.Fatal(err)
	}
	if got := etcdctlHint("etcdctl"); got != "" {
		t.Errorf("with etcdctl: got %q, want no hint", got)
	}
}
