package main

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// keyspaceNode serves the requests for keyspaces, ranges and checks with fixed responses, and records them.
type keyspaceNode struct {
	fakeNode
	requests []any
	check    []*clusterpb.CheckResponse // the responses of Check
}

func sampleRanges() (left, right *metapb.RangeDescriptor) {
	voter, learner := metapb.ReplicaRole_REPLICA_ROLE_VOTER, metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	left = &metapb.RangeDescriptor{RangeId: 100, KeyspaceId: 100, End: []byte("m\x00"), Generation: 2, NextReplicaId: 3,
		Replicas: []*metapb.Replica{{ReplicaId: 1, NodeId: 1, Role: voter}, {ReplicaId: 2, NodeId: 3, Role: learner}}}
	right = &metapb.RangeDescriptor{
		RangeId:       101,
		KeyspaceId:    100,
		Start:         []byte("m\x00"),
		Generation:    2,
		NextReplicaId: 2,
		Replicas:      []*metapb.Replica{{ReplicaId: 1, NodeId: 1, Role: voter}},
	}
	return left, right
}

func (f *keyspaceNode) CreateKeyspace(
	_ context.Context, req *clusterpb.CreateKeyspaceRequest,
) (*clusterpb.CreateKeyspaceResponse, error) {
	f.requests = append(f.requests, req)
	return &clusterpb.CreateKeyspaceResponse{
		Keyspace: &metapb.KeyspaceRecord{KeyspaceId: 100, Name: req.Name, Single: req.Single,
			State: metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE},
	}, f.err
}

func (f *keyspaceNode) DropKeyspace(
	_ context.Context, req *clusterpb.DropKeyspaceRequest,
) (*clusterpb.DropKeyspaceResponse, error) {
	f.requests = append(f.requests, req)
	return &clusterpb.DropKeyspaceResponse{Ranges: 2}, f.err
}

func (f *keyspaceNode) ConvertKeyspace(
	_ context.Context, req *clusterpb.ConvertKeyspaceRequest,
) (*clusterpb.ConvertKeyspaceResponse, error) {
	f.requests = append(f.requests, req)
	return &clusterpb.ConvertKeyspaceResponse{}, f.err
}

func (f *keyspaceNode) ListKeyspaces(
	context.Context, *clusterpb.ListKeyspacesRequest,
) (*clusterpb.ListKeyspacesResponse, error) {
	return &clusterpb.ListKeyspacesResponse{Keyspaces: []*metapb.KeyspaceRecord{
		{KeyspaceId: 100, Name: "shards", State: metapb.KeyspaceState_KEYSPACE_STATE_DROPPING},
	}}, f.err
}

func (f *keyspaceNode) ListRanges(
	_ context.Context, req *clusterpb.ListRangesRequest,
) (*clusterpb.ListRangesResponse, error) {
	f.requests = append(f.requests, req)
	left, right := sampleRanges()
	return &clusterpb.ListRangesResponse{
		Ranges: []*clusterpb.IndexedRange{
			{Keyspace: "shards", Descriptor_: left},
			{Keyspace: "shards", Descriptor_: right},
		},
	}, f.err
}

func (f *keyspaceNode) SplitRange(
	_ context.Context, req *clusterpb.SplitRangeRequest,
) (*clusterpb.SplitRangeResponse, error) {
	f.requests = append(f.requests, req)
	left, right := sampleRanges()
	if req.DryRun {
		right.RangeId = ^uint64(0)
	}
	return &clusterpb.SplitRangeResponse{Left: left, Right: right}, f.err
}

func (f *keyspaceNode) Check(
	req *clusterpb.CheckRequest, out grpc.ServerStreamingServer[clusterpb.CheckResponse],
) error {
	f.requests = append(f.requests, req)
	for _, resp := range f.check {
		if err := out.Send(resp); err != nil {
			return err
		}
	}
	return f.err
}

func serveKeyspaceNode(t *testing.T, f *keyspaceNode) map[string]string {
	return map[string]string{cli.HostEnv: serveFake(t, f, nil)}
}

func TestKeyspaceGolden(t *testing.T) {
	at := serveKeyspaceNode(t, &keyspaceNode{})
	var b strings.Builder
	for _, args := range []string{
		"keyspace create shards --sharded",
		"keyspace create config --single -o json",
		"keyspace ls",
		"keyspace ls -o json",
		"keyspace drop shards --yes-delete-all-of shards",
		"keyspace drop shards --yes-delete-all-of shards -o json",
		"keyspace convert default --sharded --yes",
		"keyspace convert default --single",
		"keyspace convert default --finish --yes -o json",
		"range ls",
		"range ls --keyspace shards -o json",
		"range show r101",
		"range split --keyspace shards --key m",
		"range split --keyspace shards --key m --dry-run",
	} {
		stdout, stderr, code := cairn(t, at, strings.Fields(args)...)
		if code != cli.ExitOK || stderr != "" {
			t.Fatalf("%s: got exit code %d, stderr %q; want 0 and none", args, code, stderr)
		}
		b.WriteString("$ cairn " + args + "\n" + stdout)
	}
	golden(t, "keyspace.txt", b.String())
}

func TestRejectedKeyspaceCommands(t *testing.T) {
	f := &keyspaceNode{}
	at := serveKeyspaceNode(t, f)
	for _, c := range []struct {
		args, want string
		code       int
	}{
		{"keyspace create shards", "single sharded", cli.ExitUsage},
		{"keyspace create shards --single --sharded", "single sharded", cli.ExitUsage},
		{"keyspace create", "accepts 1 arg", cli.ExitUsage},
		{"keyspace drop shards", "--yes-delete-all-of shards", cli.ExitUsage},
		{"keyspace drop shards --yes-delete-all-of shard", "--yes-delete-all-of shards", cli.ExitUsage},
		{"keyspace ls -o yaml", "valid: table, json", cli.ExitUsage},
		{"range split --keyspace shards", `"key" not set`, cli.ExitUsage},
		{"range show x", `invalid range ID "x"`, cli.ExitUsage},
		{"range show r7", "no range r7", cli.ExitFailed},
	} {
		stdout, stderr, code := cairn(t, at, strings.Fields(c.args)...)
		if code != c.code || stdout != "" || !strings.Contains(stderr, c.want) {
			t.Errorf("%s: got exit code %d, stdout %q, stderr %q; want %d, none, %q",
				c.args, code, stdout, stderr, c.code, c.want)
		}
	}
	for _, r := range f.requests {
		if _, list := r.(*clusterpb.ListRangesRequest); !list {
			t.Errorf("got request %v, want only requests for lists", r)
		}
	}
}

func TestCheckGolden(t *testing.T) {
	finding := &clusterpb.CheckResponse{Body: &clusterpb.CheckResponse_Finding{Finding: &clusterpb.CheckFinding{
		Part:     clusterpb.CheckPart_CHECK_PART_REPLICAS,
		Keyspace: "shards",
		RangeId:  101,
		NodeId:   2,
		What:     "different data",
		Here:     "n2: one",
		There:    "n1: two",
		Next:     "rebuild n2",
	}}}
	unseen := &clusterpb.CheckResponse{
		Body: &clusterpb.CheckResponse_Unseen{
			Unseen: &clusterpb.CheckUnseen{NodeId: 3, Replicas: 4, Reason: "connection refused"},
		},
	}
	summary := &clusterpb.CheckResponse{Body: &clusterpb.CheckResponse_Summary{Summary: &clusterpb.CheckSummary{
		Keyspaces:    5,
		IndexEntries: 1,
		Ranges:       7,
		Replicas:     21,
		Versions:     42,
		Bytes:        20 << 20,
		Settled:      1,
		Micros:       1_234_000,
	}}}
	for _, c := range []struct {
		file      string
		responses []*clusterpb.CheckResponse
		code      int
	}{
		{"check_clean.txt", []*clusterpb.CheckResponse{summary}, cli.ExitOK},
		{"check_unseen.txt", []*clusterpb.CheckResponse{unseen, summary}, exitIncomplete},
		{"check_wrong.txt", []*clusterpb.CheckResponse{finding, unseen, summary}, exitInconsistent},
	} {
		at := serveKeyspaceNode(t, &keyspaceNode{check: c.responses})
		table, stderr, code := cairn(t, at, "debug", "check")
		asJSON, _, jsonCode := cairn(t, at, "debug", "check", "-o", "json")
		if code != c.code || jsonCode != c.code {
			t.Errorf("%s: got exit codes %d and %d (JSON), want %d", c.file, code, jsonCode, c.code)
		}
		golden(t, c.file, table+stderr+asJSON)
	}
}

func TestCheckWithoutSummaryFails(t *testing.T) {
	finding := &clusterpb.CheckResponse{
		Body: &clusterpb.CheckResponse_Finding{Finding: &clusterpb.CheckFinding{What: "different data"}},
	}
	f := &keyspaceNode{check: []*clusterpb.CheckResponse{finding}}
	at := serveKeyspaceNode(t, f)
	stdout, stderr, code := cairn(t, at, "debug", "check", "--keyspace", "shards", "--no-checksums")
	if code != cli.ExitFailed || stdout != "" || !strings.Contains(stderr, "without a summary") {
		t.Errorf("got exit code %d, stdout %q, stderr %q; want %d, none, an error",
			code, stdout, stderr, cli.ExitFailed)
	}
	if req := f.requests[0].(*clusterpb.CheckRequest); req.Keyspace != "shards" || !req.NoChecksums {
		t.Errorf("got request %v, want keyspace shards without checksums", req)
	}
	f.check, f.err = nil, status.Error(codes.NotFound, "unknown keyspace x")
	if _, stderr, code := cairn(t, at, "debug", "check"); code != cli.ExitFailed ||
		!strings.Contains(stderr, "unknown keyspace x") {
		t.Errorf("unknown keyspace: got exit code %d, %q; want %d and the node's error", code, stderr, cli.ExitFailed)
	}
}
