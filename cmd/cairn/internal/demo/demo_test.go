package demo

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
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

// On a busy machine, the tour may first see a node when the cluster already suspects it, or replaces its copies.
func TestNodeStaysLostWhileItsStateChanges(t *testing.T) {
	for state, want := range map[metapb.NodeState]bool{
		metapb.NodeState_NODE_STATE_ACTIVE:  true,
		metapb.NodeState_NODE_STATE_SUSPECT: true,
		metapb.NodeState_NODE_STATE_FAILED:  true,
		metapb.NodeState_NODE_STATE_LEFT:    false,
	} {
		node := &clusterpb.NodeEntry{Node: &metapb.NodeRecord{Name: "demo3", State: state}}
		status := &clusterpb.StatusResponse{Nodes: []*clusterpb.NodeEntry{node}}
		if err := isLost("demo3")(toPlacement(status)); (err == nil) != want {
			t.Errorf("%s: got %v, want that the node is lost: %t", state, err, want)
		}
		node.Reachable = true
		if isLost("demo3")(toPlacement(status)) == nil {
			t.Errorf("%s: a node that answers counts as lost", state)
		}
	}
}
