package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"strings"
	"testing"
)

func TestStartFailsIfServerExits(t *testing.T) {
	_, err := Start(t.Context(), Config{Name: "broken", Dir: t.TempDir(), System: Etcd{Binary: "false"}})
	if err == nil || !strings.Contains(err.Error(), "exit status 1") || !strings.Contains(err.Error(), ".log") {
		t.Errorf("got error %v, want the exit status and the log file", err)
	}
}

// crashing is a server that ends during the first check of its readiness.
type crashing struct{ Etcd }

func (crashing) command(*Cluster, *Node) []string { return []string{"sleep", "600"} }

func (crashing) prepare(_ context.Context, c *Cluster) error {
	c.Nodes[0].Kill()
	return errors.New("connection refused")
}

func TestStartReportsExitAfterFailedCheck(t *testing.T) {
	_, err := Start(t.Context(), Config{Name: "broken", Dir: t.TempDir(), System: crashing{}})
	if err == nil || !strings.Contains(err.Error(), "signal: killed") {
		t.Errorf("got error %v, want the exit status", err)
	}
}

func TestFullReplicationNeedsThreeVoters(t *testing.T) {
	for text, want := range map[string]bool{
		`{"ranges":[{"replicas":[{"role":"voter"},{"role":"voter"},{"role":"voter"}]}]}`:   true,
		`{"ranges":[{"replicas":[{"role":"voter"},{"role":"voter"},{"role":"learner"}]}]}`: false,
		`{"ranges":[]}`: false,
	} {
		var status Status
		if err := json.Unmarshal([]byte(text), &status); err != nil || status.fullyReplicated() != want {
			t.Errorf("%s: got %t and error %v, want %t", text, status.fullyReplicated(), err, want)
		}
	}
}

func TestFindMetric(t *testing.T) {
	const page = "# HELP syncs of the log\nsyncs_failed 3\nsyncs 1.5e+03\n"
	if got, err := findMetric(page, "syncs"); got != 1500 || err != nil {
		t.Errorf("got %v and error %v, want 1500", got, err)
	}
	if _, err := findMetric(page, "commits"); err == nil {
		t.Error("got no error for a missing metric")
	}
}
