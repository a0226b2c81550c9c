package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/allocator/simulate"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

func scenarioFile(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "scenario.txt")
	if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	return path
}

const simCluster = "nodes 4 zone=a,b,c,d\nkeyspace k ranges=20\nat 1m add 1 node zone=a\n"

func TestSimExitCodes(t *testing.T) {
	good := scenarioFile(t, simCluster+"expect violations = 0")
	for _, c := range []struct {
		args string
		code int
		want string // part of the error; empty: no error
	}{
		{good, exitOK, ""},
		{good + " -o xml", exitUsage, `unknown output format "xml"`},
		{scenarioFile(t, simCluster+"expect moves = 0"), exitFailed, "1 of 1 expectations not met"},
		{scenarioFile(t, "nodes many\nkeyspace"), exitUsage, "line 2: missing keyspace name"},
		{scenarioFile(t, "nodes 3"), exitFailed, "missing ranges"},
		{filepath.Join(t.TempDir(), "none"), exitUsage, "no such file"},
		{"", exitUsage, "no scenario: give a FILE"},
		{"--example nothing", exitUsage, "valid ones: add-a-node"},
		{"--example pause --examples", exitUsage, "none of the others can be"},
	} {
		_, stderr, code := cairn(t, nil, append([]string{"sim"}, strings.Fields(c.args)...)...)
		if code != c.code || !strings.Contains(stderr, c.want) || c.want == "" && stderr != "" {
			t.Errorf("%s: got exit code %d, %q; want %d, %q", c.args, code, stderr, c.code, c.want)
		}
	}
}

// TestSimExamples lists the built-in scenarios, prints one, and runs it with each kind of output.
func TestSimExamples(t *testing.T) {
	stdout, _, code := cairn(t, nil, "sim", "--examples")
	if names := strings.Fields(stdout); code != exitOK || len(names) != len(simulate.Examples()) {
		t.Fatalf("sim --examples: got exit code %d, %q; want 0, %q", code, stdout, simulate.Examples())
	}
	text, _, _ := cairn(t, nil, "sim", "--example", "pause")
	path, diagram := scenarioFile(t, text), filepath.Join(t.TempDir(), "pause.svg")
	table, stderr, code := cairn(t, nil, "sim", path, "--svg", diagram)
	if code != exitOK || !strings.Contains(table, "recover n4") {
		t.Errorf("got exit code %d, stdout %q, stderr %q; want 0 and a row for the event recover n4",
			code, table, stderr)
	}
	if svg, err := os.ReadFile(diagram); err != nil || !strings.HasPrefix(string(svg), "<svg ") {
		t.Errorf("read diagram: got %.40q, %v; want an SVG file", svg, err)
	}
	results := map[string]bool{}
	for _, seed := range []string{"5", "5", "6"} {
		stdout, stderr, code = cairn(t, nil, "sim", path, "-o", "json", "--seed", seed)
		var r simulate.Result
		if err := json.Unmarshal([]byte(stdout), &r); err != nil || code != exitOK ||
			fmt.Sprint(r.Seed) != seed || len(r.Samples) == 0 {
			t.Fatalf("seed %s: got exit code %d, %q, result of seed %d with %d samples, JSON error %v",
				seed, code, stderr, r.Seed, len(r.Samples), err)
		}
		results[stdout] = true
	}
	if len(results) != 2 {
		t.Errorf("got %d different results of three runs with two seeds, want 2", len(results))
	}
}

// simNode is a cluster of five nodes in three zones with forty ranges, whose version does not support ListNodes and
// GetPolicy.
type simNode struct {
	clusterpb.UnimplementedClusterServer
}

func simRecord(id uint64) *metapb.NodeRecord {
	return &metapb.NodeRecord{NodeId: id, State: metapb.NodeState_NODE_STATE_ACTIVE,
		Locality: []*metapb.LocalityTier{{Key: "zone", Value: string("abc"[id%3])}}}
}

func (simNode) Status(context.Context, *clusterpb.StatusRequest) (*clusterpb.StatusResponse, error) {
	resp := &clusterpb.StatusResponse{}
	for id := range uint64(5) {
		resp.Nodes = append(resp.Nodes, &clusterpb.NodeEntry{Node: simRecord(id + 1), Reachable: true})
	}
	for _, r := range simRanges() {
		resp.Ranges = append(resp.Ranges, &clusterpb.RangeEntry{
			Descriptor_: r,
			Keyspace:    "shards",
			LeaderNode:  r.Replicas[0].NodeId,
			Rate:        10,
		})
	}
	return resp, nil
}

func (simNode) ListRanges(context.Context, *clusterpb.ListRangesRequest) (*clusterpb.ListRangesResponse, error) {
	resp := &clusterpb.ListRangesResponse{}
	for _, r := range simRanges() {
		resp.Ranges = append(resp.Ranges, &clusterpb.IndexedRange{Descriptor_: r, Keyspace: "shards"})
	}
	return resp, nil
}

func simRanges() (out []*metapb.RangeDescriptor) {
	for i := range uint64(40) {
		d := &metapb.RangeDescriptor{RangeId: 100 + i, KeyspaceId: 100, Generation: 3}
		for k := range uint64(3) {
			d.Replicas = append(d.Replicas, &metapb.Replica{
				ReplicaId: k + 1,
				NodeId:    (i+k)%5 + 1,
				Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
			})
		}
		out = append(out, d)
	}
	return out
}

// simNewNode also supports ListNodes and GetPolicy.
type simNewNode struct{ simNode }

func (simNewNode) ListNodes(context.Context, *clusterpb.ListNodesRequest) (*clusterpb.ListNodesResponse, error) {
	resp := &clusterpb.ListNodesResponse{}
	for id := range uint64(5) {
		resp.Nodes = append(resp.Nodes, &clusterpb.NodeInfo{Record: simRecord(id + 1),
			Health: &metapb.NodeHealth{Load: &metapb.NodeLoad{Replicas: 24, Bytes: 24 << 20}}})
	}
	return resp, nil
}

func (simNewNode) GetPolicy(_ context.Context, req *clusterpb.GetPolicyRequest) (*clusterpb.GetPolicyResponse, error) {
	p := &metapb.PolicyRecord{Cluster: &metapb.ClusterPolicy{FailedAfterMillis: 60_000}}
	if req.Keyspace == "shards" {
		p = &metapb.PolicyRecord{KeyspaceId: 100, Placement: &metapb.PlacementPolicy{Constraints: []*metapb.Constraint{
			{Kind: metapb.ConstraintKind_CONSTRAINT_KIND_FORBIDDEN, Key: "zone", Value: "x"}}}}
	}
	return &clusterpb.GetPolicyResponse{Stored: p}, nil
}

// TestSimFromCluster checks that a simulation uses the policies of the cluster, or the defaults if the cluster does not
// report any.
func TestSimFromCluster(t *testing.T) {
	events := scenarioFile(t,
		"policy failed-share=1 moves-per-node=8\nat 1m fail n5\nat 3m expect replicas n5 = 0\nexpect violations = 0\n"+
			"at 9m keyspace shards replicas=1")
	older, newer := serve(t, simNode{}), serve(t, simNewNode{})
	stdout, stderr, code := cairn(t, nil, "sim", "--from-cluster", "--host", newer, events)
	if code != exitOK || !strings.Contains(stdout, "5 nodes, 40 ranges") ||
		!strings.Contains(stdout, "as expected: at 3m: replicas n5 = 0: 0") {
		t.Errorf("policy failed_after=1m: got exit code %d, %q, %s; want 0, and no replicas on n5 after 3m",
			code, stderr, stdout)
	}
	stdout, stderr, code = cairn(t, nil, "sim", "--from-cluster", "--host", older, events)
	if code != exitFailed || !strings.Contains(stdout, "NOT AS EXPECTED: at 3m: replicas n5 = 0: 20") {
		t.Errorf("default policy, failed_after=5m: got exit code %d, %q, %s; want %d, and 20 replicas on n5 after 3m",
			code, stderr, stdout, exitFailed)
	}
	stdout, stderr, code = cairn(t, nil, "sim", "--from-cluster", "--host", older)
	if code != exitOK ||
		!strings.Contains(stdout, "current cluster") {
		t.Errorf("without events: got exit code %d, %q, %s; want 0", code, stderr, stdout)
	}
	for text, want := range map[string]string{
		"nodes 3\nkeyspace k": "come from the live cluster",
		"at 1m fail n9":       "no such node",
	} {
		_, stderr, code = cairn(t, nil, "sim", "--from-cluster", "--host", older,
			scenarioFile(t, text))
		if code == exitOK || !strings.Contains(stderr, want) {
			t.Errorf("%s: got exit code %d, %q; want a failure with %q", text, code, stderr, want)
		}
	}
}
