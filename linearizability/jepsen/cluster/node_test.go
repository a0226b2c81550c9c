package cluster

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// newProcess returns a node whose process is a shell script.
func newProcess(t *testing.T, script string) *Node {
	t.Helper()
	n := &Node{Name: "node1", Log: filepath.Join(t.TempDir(), "log"), binary: "bash", Args: []string{"-c", script}}
	if err := n.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = (&Cluster{Nodes: []*Node{n}}).Close() })
	return n
}

// A killed process is not reported. A process that exits by itself is reported with the end of its log.
func TestNodeFindings(t *testing.T) {
	n := newProcess(t, "exec sleep 60")
	c := &Cluster{Nodes: []*Node{n}}
	if err := c.Pause(0); err != nil || !n.Running() {
		t.Fatalf("Pause: error %v, running %v", err, n.Running())
	}
	if err := c.Kill(0); err != nil || n.Running() {
		t.Fatalf("Kill while paused: error %v, running %v", err, n.Running())
	}
	if err := c.Resume(0); err != nil { // as by a late heal
		t.Error(err)
	}
	if got := c.Findings(); len(got) != 0 {
		t.Errorf("killed node: got findings %v, want none", got)
	}
	if err := c.Restart(t.Context(), 0); err != nil || !n.Running() {
		t.Errorf("Restart: error %v, running %v", err, n.Running())
	}

	n = newProcess(t, "echo the disk is gone; exit 7")
	select {
	case <-n.done:
	case <-time.After(30 * time.Second):
		t.Fatal("timeout while waiting for the exit")
	}
	got := (&Cluster{Nodes: []*Node{n}}).Findings()
	if len(got) != 1 || !strings.Contains(got[0].Error(), "exit status 7") ||
		!strings.Contains(got[0].Error(), "the disk is gone") {
		t.Errorf("unexpected exit: got findings %v, want one with the exit status and the log", got)
	}
}

func TestBugsInLog(t *testing.T) {
	path := filepath.Join(t.TempDir(), "log")
	lines := "level=INFO msg=fine\npanic: runtime error: index out of range\n\ngoroutine 1 [running]:\n"
	if err := os.WriteFile(path, []byte(lines), 0o644); err != nil {
		t.Fatal(err)
	}
	if got := bugsInLog("node1", path); len(got) != 1 || !strings.Contains(got[0].Error(), "index out of range") {
		t.Errorf("got %v, want the panic", got)
	}
	if got := bugsInLog("node1", path+"x"); len(got) != 0 {
		t.Errorf("missing log: got %v, want nothing", got)
	}
}
