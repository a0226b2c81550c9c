package main

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/membership"
)

var rewrite = flag.Bool("rewrite", false, "rewrite the golden files")

// cairn runs a command line, and returns its output and exit code.
func cairn(t *testing.T, environment map[string]string, args ...string) (stdout, stderr string, code int) {
	t.Helper()
	var o, e bytes.Buffer
	code = run(t.Context(), cli.Env{Out: &o, Err: &e, Getenv: func(k string) string { return environment[k] }}, args)
	return o.String(), e.String(), code
}

func golden(t *testing.T, name, got string) {
	t.Helper()
	path := filepath.Join("testdata", name)
	if *rewrite {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("%s: got\n%s\nwant\n%s", name, got, want)
	}
}

func TestUsageErrors(t *testing.T) {
	for _, c := range []struct {
		args string
		want []string // parts of the error
	}{
		{"bogus", []string{`unknown command "bogus"`}},
		{"start extra", []string{"unknown command"}},
		{"start --nope", []string{"unknown flag: --nope", "cairn start --help"}},
		{"start --bootstrap-expect x", []string{"invalid argument"}},
		{"start", []string{"--store DIR"}},
		{"start --listen x --advertise 0.0.0.0:1 --locality a,b=c,b=d " +
			"--log-level loud --log-format xml --pprof y --join z",
			[]string{
				"9 errors", "--log-level", "--log-format", `"a" is not KEY=VALUE`, `duplicate tier "b"`, "--store DIR",
				"set --listen HOST:PORT", "set --advertise", "--pprof", "--join",
			}},
		{"start --store d --bootstrap-expect 3", []string{"--join has only 0 addresses"}},
		{"start --store d --listen :7400", []string{"--advertise"}},
		{"status -o yaml", []string{`unknown output format "yaml" (valid: table, json)`}},
		{"status --host x", []string{"--host", "HOST:PORT"}},
		{"init --host :1", []string{"--host", "HOST:PORT"}},
		{"demo --nodes 0", []string{"valid: 1 to 9"}},
		{"version extra", []string{"unknown command"}},
		{"config status", []string{"usage: cairn config status DOCUMENT"}},
	} {
		t.Run(c.args, func(t *testing.T) {
			stdout, stderr, code := cairn(t, nil, strings.Fields(c.args)...)
			if code != cli.ExitUsage || stdout != "" || !strings.HasPrefix(stderr, "cairn: ") {
				t.Errorf("got exit code %d, stdout %q, stderr %q; want exit code %d, and only an error",
					code, stdout, stderr, cli.ExitUsage)
			}
			for _, want := range c.want {
				if !strings.Contains(stderr, want) {
					t.Errorf("got error %q, want %q in it", stderr, want)
				}
			}
		})
	}
}

func TestHelpHasExamples(t *testing.T) {
	for _, args := range []string{
		"--help", "start --help", "init --help", "status --help", "demo --help",
		"version --help", "keyspace create --help", "keyspace ls --help",
		"keyspace drop --help", "range ls --help", "range show --help", "range split --help", "debug check --help",
		"node ls --help", "node matrix --help",
	} {
		stdout, stderr, code := cairn(t, nil, strings.Fields(args)...)
		if code != cli.ExitOK || stderr != "" || !strings.Contains(stdout, "Examples:") ||
			strings.Contains(stdout, "pprof") {
			t.Errorf("%s: got exit code %d, stderr %q, stdout %q; want examples, and no hidden flag",
				args, code, stderr, stdout)
		}
	}
}

func TestHelpIsGrouped(t *testing.T) {
	for args, heading := range map[string]string{"--help": "Setup Commands:", "start --help": "Security Flags:"} {
		help, _, _ := cairn(t, nil, strings.Fields(args)...)
		if !strings.Contains(help, heading) || strings.Contains(help, "Available") || strings.Contains(help, "[=true") {
			t.Errorf("%s: want %q, no command without a group, and no values for booleans; got\n%s",
				args, heading, help)
		}
	}
}

func TestVersion(t *testing.T) {
	for _, arg := range []string{"version", "--version", "-v"} {
		if stdout, _, code := cairn(t, nil, arg); code != cli.ExitOK ||
			!strings.HasPrefix(stdout, "cairn "+cli.Version) {
			t.Errorf("%s: got exit code %d, %q; want 0, version %s", arg, code, stdout, cli.Version)
		}
	}
}

func TestCompletionScript(t *testing.T) {
	if stdout, _, code := cairn(t, nil, "completion", "bash"); code != cli.ExitOK ||
		!strings.Contains(stdout, "cairn") {
		t.Errorf("got exit code %d, %q; want 0 and a script", code, stdout)
	}
}

func TestParseLocality(t *testing.T) {
	tiers, err := node.ParseLocality("region=eu,zone=a")
	if err != nil || localityString(tiers) != "region=eu,zone=a" || len(tiers) != 2 {
		t.Errorf("got %v, %v; want region=eu,zone=a", tiers, err)
	}
	for _, invalid := range []string{"region", "=eu", "region=", "region=eu,", "re gion=eu", "region=eu,region=us"} {
		if tiers, err := node.ParseLocality(invalid); err == nil {
			t.Errorf("%q: got %v, want an error", invalid, tiers)
		}
	}
}

// fakeNode serves Status and Init with fixed responses.
type fakeNode struct {
	clusterpb.UnimplementedClusterServer
	status        *clusterpb.StatusResponse
	err           error
	onInit        func()
	statusRequest *clusterpb.StatusRequest // the latest one
}

func (f *fakeNode) Status(_ context.Context, req *clusterpb.StatusRequest) (*clusterpb.StatusResponse, error) {
	f.statusRequest = req
	return f.status, f.err
}

func (f *fakeNode) ListNodes(context.Context, *clusterpb.ListNodesRequest) (*clusterpb.ListNodesResponse, error) {
	return &clusterpb.ListNodesResponse{ToldBy: 1}, nil
}

func (f *fakeNode) Init(context.Context, *clusterpb.InitRequest) (*clusterpb.InitResponse, error) {
	if f.onInit != nil {
		f.onInit()
	}
	return &clusterpb.InitResponse{ClusterId: 0xc1, NodeId: 1}, f.err
}

func serveFake(t *testing.T, f clusterpb.ClusterServer, h *health.Server) (address string) {
	t.Helper()
	if h == nil {
		return serve(t, f)
	}
	return serve(t, f, func(s *grpc.Server) { healthpb.RegisterHealthServer(s, h) })
}

func serve(t *testing.T, f clusterpb.ClusterServer, more ...func(*grpc.Server)) (address string) {
	t.Helper()
	l, err := net.Listen("tcp", freeport.Address(t))
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer()
	clusterpb.RegisterClusterServer(s, f)
	for _, register := range more {
		register(s)
	}
	done := make(chan error, 1)
	go func() { done <- s.Serve(l) }()
	t.Cleanup(func() {
		s.Stop()
		if err := <-done; err != nil && !errors.Is(err, grpc.ErrServerStopped) { // stopped before Serve was called
			t.Error(err)
		}
	})
	return l.Addr().String()
}

func sampleStatus() *clusterpb.StatusResponse {
	voter, learner := metapb.ReplicaRole_REPLICA_ROLE_VOTER, metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	record := func(id uint64, state metapb.NodeState) *metapb.NodeRecord {
		return &metapb.NodeRecord{
			NodeId:  id,
			Address: "10.0.0." + string(rune('0'+id)) + ":7400",
			Version: "1.1.0",
			State:   state,
		}
	}
	first := record(1, metapb.NodeState_NODE_STATE_ACTIVE)
	first.Name = "db1" // the others have no name, like nodes of old versions
	first.Locality = []*metapb.LocalityTier{{Key: "region", Value: "eu"}, {Key: "zone", Value: "a"}}
	return &clusterpb.StatusResponse{
		ClusterId: 0xc1,
		Nodes: []*clusterpb.NodeEntry{
			{Node: first, Reachable: true, Supports: []*clusterpb.SupportEntry{
				{Node: 2, LeftMicros: 243_100, Promised: true, RoundTripMicros: 1240},
				{Node: 3, LeftMicros: -7, Promised: false},
			}},
			{Node: record(2, metapb.NodeState_NODE_STATE_JOINING), Reachable: true, Supports: []*clusterpb.SupportEntry{
				{Node: 1, LeftMicros: 251_400, Promised: true, RoundTripMicros: 1310},
				{Node: 3, LeftMicros: -7, Promised: true},
			}},
			{
				Node:  record(3, metapb.NodeState_NODE_STATE_ACTIVE),
				Error: "connection refused: no process listens at the address",
			},
			{Node: record(4, metapb.NodeState_NODE_STATE_REPLACED), Error: "gone"},
		},
		Ranges: []*clusterpb.RangeEntry{
			{
				Descriptor_:   &metapb.RangeDescriptor{RangeId: 4, KeyspaceId: 4, Generation: 7},
				Keyspace:      "default",
				LeaderNode:    1,
				LeaderReplica: 1,
				Term:          9,
				Lease:         &clusterpb.Lease{LeftMicros: 243_100, Supporters: []uint64{2}, Resting: true},
				Rate:          1234.56,
				Replicas: []*clusterpb.ReplicaEntry{
					{Node: 1, Replica: 1, Role: voter, Match: 120, Applied: 119, Reachable: true},
					{Node: 2, Replica: 2, Role: learner, Match: 118, Applied: 100, Reachable: true},
					{Node: 3, Replica: 5, Role: voter, Match: 90},
				},
			},
			{
				Descriptor_: &metapb.RangeDescriptor{
					RangeId:    12,
					KeyspaceId: 9,
					Generation: 1,
					Start:      []byte("a\x00<"),
					End:        []byte("\xff"),
				},
				Keyspace: "ks9", Term: 3,
			},
		},
	}
}

func TestStatusGolden(t *testing.T) {
	f := &fakeNode{status: sampleStatus()}
	f.status.Diagnosis = &clusterpb.Diagnosis{Problems: []*clusterpb.Problem{{
		Kind:     clusterpb.ProblemKind_PROBLEM_KIND_LINK_BROKEN,
		Subjects: &clusterpb.ProblemSubjects{Nodes: []uint64{3}},
		Cause:    "the node at --host cannot reach n3, which is heard by n2",
		Next:     "check the network between the two: cairn node matrix",
	}, {
		Kind:     clusterpb.ProblemKind_PROBLEM_KIND_NODE_NOT_ACTIVE,
		Subjects: &clusterpb.ProblemSubjects{Nodes: []uint64{2}},
		Cause:    "n2 answers, but its state is joining",
		Next:     "if it has just started, ask again; otherwise see cairn node ls, and read its log",
	}}}
	f.status.Diagnosis.Promises = samplePromises()
	address := serveFake(t, f, nil)
	for _, c := range []struct{ args, file string }{
		{"status --ranges -o json", "status.json"},
		{"status --ranges", "status.txt"},
		{"node matrix -o json", "support.json"},
		{"node matrix", "support.txt"},
	} {
		stdout, stderr, code := cairn(t, map[string]string{cli.HostEnv: address}, strings.Fields(c.args)...)
		if code != cli.ExitOK || stderr != "" {
			t.Fatalf("%s: got exit code %d, stderr %q; want 0 and none", c.args, code, stderr)
		}
		golden(t, c.file, stdout)
		if want := strings.Contains(c.args, "--ranges"); f.statusRequest.Ranges != want {
			t.Errorf("%s: requested ranges: got %v, want %v", c.args, f.statusRequest.Ranges, want)
		}
	}
	f.status.Nodes[3].Node.State = metapb.NodeState_NODE_STATE_ACTIVE // the matrix omits only nodes that never return
	matrix, _, _ := cairn(t, nil, "node", "matrix", "--host", address)
	golden(t, "support-silent.txt", matrix)
	f.status = &clusterpb.StatusResponse{Diagnosis: &clusterpb.Diagnosis{}}
	const empty = "{\n  \"promises_kept\": false,\n  \"nodes\": [],\n  \"ranges\": []\n}\n"
	if stdout, _, _ := cairn(t, nil, "status", "-o", "json", "--host", address); stdout != empty {
		t.Errorf("empty status: got %q, want %q", stdout, empty)
	}
	if f.statusRequest.Ranges {
		t.Error("status without --ranges requested the ranges")
	}
}

func TestStatusClaimsNoHealthWithoutDiagnosis(t *testing.T) {
	const want = "has not looked for problems"
	_, stderr, code := cairn(t, nil, "status", "--host", serveFake(t, &fakeNode{status: sampleStatus()}, nil))
	if code != cli.ExitFailed || !strings.Contains(stderr, want) {
		t.Errorf("got exit code %d and %q, want %d and %q", code, stderr, cli.ExitFailed, want)
	}
}

func TestNodeErrorsIncludeNextStep(t *testing.T) {
	f := &fakeNode{}
	address := serveFake(t, f, nil)
	for _, c := range []struct {
		err  error
		want string
	}{
		{status.Error(codes.Unavailable, membership.ErrNotInitialised.Error()), "run cairn init --host " + address},
		{status.Error(codes.Unavailable, "etcdserver: no leader"),
			"cannot serve the request now: etcdserver: no leader: try again"},
		{status.Error(codes.DeadlineExceeded, "x"), "timed out: try again"},
		{status.Error(codes.Unimplemented, "x"), "check that --host is a Cairn node"},
		{status.Error(codes.FailedPrecondition, "cause: next step"), "status: cause: next step"},
	} {
		f.err = c.err
		stdout, stderr, code := cairn(t, nil, "status", "--host", address)
		if code != cli.ExitFailed || stdout != "" || !strings.Contains(stderr, c.want) {
			t.Errorf("%v: got exit code %d, %q; want %d, %q", c.err, code, stderr, cli.ExitFailed, c.want)
		}
	}
}

func TestUnreachableNodeError(t *testing.T) {
	l, err := net.Listen("tcp", freeport.Address(t))
	if err != nil {
		t.Fatal(err)
	}
	go func() { // close every connection
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			_ = c.Close()
		}
	}()
	for _, server := range []string{"closes connections", "does not listen"} {
		_, stderr, code := cairn(t, nil, "status", "--host", l.Addr().String())
		if code != cli.ExitFailed || !strings.Contains(stderr, "cannot reach the node") ||
			!strings.Contains(stderr, "check --host") {
			t.Errorf("server %s: got exit code %d, %q; want %d, cause and next step",
				server, code, stderr, cli.ExitFailed)
		}
		_ = l.Close()
	}
}

func TestInitWaitsUntilNodeServes(t *testing.T) {
	h := health.NewServer()
	h.SetServingStatus("", healthpb.HealthCheckResponse_NOT_SERVING)
	initialized := make(chan struct{})
	address := serveFake(t, &fakeNode{onInit: func() { close(initialized) }}, h)
	go func() {
		<-initialized
		h.SetServingStatus("", healthpb.HealthCheckResponse_SERVING)
	}()
	stdout, stderr, code := cairn(t, nil, "init", "--host", address)
	want := "created cluster c1; its first node is n1 at " + address + "\n"
	if code != cli.ExitOK || stderr != "" || stdout != want {
		t.Errorf("got exit code %d, stdout %q, stderr %q; want 0, %q, none", code, stdout, stderr, want)
	}
}

func TestInitRejectedByMember(t *testing.T) {
	address := serveFake(t, &fakeNode{err: status.Error(codes.FailedPrecondition, "already n1 of cluster c1")}, nil)
	const want = "cairn: init: already n1 of cluster c1\n"
	if _, stderr, code := cairn(t, nil, "init", "--host", address); code != cli.ExitFailed || stderr != want {
		t.Errorf("got exit code %d, %q; want %d, %q", code, stderr, cli.ExitFailed, want)
	}
}
