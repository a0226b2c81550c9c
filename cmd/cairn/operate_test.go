package main

import (
	"context"
	"io"
	"reflect"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/policy"
)

// operateNode serves the requests of the commands for operators with fixed responses, and records them.
type operateNode struct {
	fakeNode
	requests []proto.Message
	watch    []*metapb.Operation // the responses of WatchOperation
	unsafe   bool                // the response of SafeToStop
	policy   *metapb.PolicyRecord
}

const sampleTime = 1_700_000_000_000_000 // 2023-11-14T22:13:20Z

func sampleOperation(kind metapb.OperationKind, state metapb.OperationState) *metapb.Operation {
	return &metapb.Operation{
		OpId:              7,
		Generation:        3,
		Kind:              kind,
		State:             state,
		Nodes:             []uint64{3, 4},
		CreatedUnixMicros: sampleTime,
		ChangedUnixMicros: sampleTime + 61_000_000,
		Total:             40,
		Left:              10,
		BytesTotal:        4 << 30,
		BytesLeft:         1 << 30,
		EstimateMicros:    92_000_000,
	}
}

const (
	opRunning   = metapb.OperationState_OPERATION_STATE_RUNNING
	opDone      = metapb.OperationState_OPERATION_STATE_DONE
	opCancelled = metapb.OperationState_OPERATION_STATE_CANCELLED
)

// ListNodes returns n1 to n5. The first two have no names.
func (f *operateNode) ListNodes(context.Context, *clusterpb.ListNodesRequest) (*clusterpb.ListNodesResponse, error) {
	resp := &clusterpb.ListNodesResponse{}
	for id, name := range []string{"", "", "db3", "db4", "db5"} {
		resp.Nodes = append(resp.Nodes, &clusterpb.NodeInfo{
			Record: &metapb.NodeRecord{NodeId: uint64(id) + 1, Name: name, State: metapb.NodeState_NODE_STATE_ACTIVE},
		})
	}
	return resp, nil
}

func (f *operateNode) StartOperation(
	_ context.Context, req *clusterpb.StartOperationRequest,
) (*clusterpb.StartOperationResponse, error) {
	f.requests = append(f.requests, req)
	op := proto.CloneOf(req.Operation)
	op.OpId = 7
	if req.DryRun {
		op.OpId = 0
	}
	op.State, op.CreatedUnixMicros, op.ChangedUnixMicros = opRunning, sampleTime, sampleTime
	return &clusterpb.StartOperationResponse{Operation: op, Steps: []string{"first this", "then that"}}, f.err
}

func (f *operateNode) ListOperations(
	_ context.Context, req *clusterpb.ListOperationsRequest,
) (*clusterpb.ListOperationsResponse, error) {
	f.requests = append(f.requests, req)
	op := sampleOperation(metapb.OperationKind_OPERATION_KIND_DECOMMISSION, opRunning)
	hold := &metapb.Operation{
		OpId:              8,
		Kind:              metapb.OperationKind_OPERATION_KIND_HOLD,
		State:             opRunning,
		Nodes:             []uint64{1},
		UntilUnixMicros:   sampleTime + 3_600_000_000,
		CreatedUnixMicros: sampleTime,
		ChangedUnixMicros: sampleTime,
	}
	stalled := sampleOperation(metapb.OperationKind_OPERATION_KIND_RELOCATE, opRunning)
	stalled.OpId, stalled.Nodes, stalled.RangeId, stalled.Voters, stalled.Leader = 9, nil, 104, []uint64{1, 2, 5}, 5
	stalled.Total, stalled.Left, stalled.BytesTotal, stalled.EstimateMicros, stalled.Waiting = 3,
		3, 0, 0, "waiting because 3 replicas are left, first r104: n5 is full"
	if req.OpId != 0 {
		return &clusterpb.ListOperationsResponse{Operations: []*metapb.Operation{op}}, f.err
	}
	return &clusterpb.ListOperationsResponse{Operations: []*metapb.Operation{op, hold, stalled}}, f.err
}

func (f *operateNode) ChangeOperation(
	_ context.Context, req *clusterpb.ChangeOperationRequest,
) (*clusterpb.ChangeOperationResponse, error) {
	f.requests = append(f.requests, req)
	op := sampleOperation(metapb.OperationKind_OPERATION_KIND_DRAIN, opCancelled)
	op.Outcome = "cancelled with 10 of 40 left"
	return &clusterpb.ChangeOperationResponse{Operation: op}, f.err
}

func (f *operateNode) WatchOperation(
	_ *clusterpb.WatchOperationRequest, out grpc.ServerStreamingServer[clusterpb.WatchOperationResponse],
) error {
	if f.err != nil {
		return f.err
	}
	for _, op := range f.watch {
		if err := out.Send(&clusterpb.WatchOperationResponse{Operation: op}); err != nil {
			return err
		}
	}
	if last := f.watch[len(f.watch)-1]; last.State == opRunning {
		<-out.Context().Done()
	}
	return nil
}

func (f *operateNode) ChangeNode(
	_ context.Context, req *clusterpb.ChangeNodeRequest,
) (*clusterpb.ChangeNodeResponse, error) {
	f.requests = append(f.requests, req)
	if req.NodeId == 9 {
		return nil, status.Error(codes.NotFound, "unknown node n9 (nodes: n1, n2, n3)")
	}
	rec := &metapb.NodeRecord{
		NodeId:   req.NodeId,
		State:    metapb.NodeState_NODE_STATE_ACTIVE,
		Epoch:    2,
		Cordoned: req.Change == clusterpb.NodeChange_NODE_CHANGE_CORDON,
		Reason:   "started",
	}
	return &clusterpb.ChangeNodeResponse{Record: rec}, f.err
}

func (f *operateNode) SafeToStop(
	_ context.Context, req *clusterpb.SafeToStopRequest,
) (*clusterpb.SafeToStopResponse, error) {
	f.requests = append(f.requests, req)
	if !f.unsafe {
		resp := &clusterpb.SafeToStopResponse{Safe: true, Ranges: 12}
		if req.HoldMicros > 0 {
			resp.HoldOpId = 8
		}
		return resp, f.err
	}
	return &clusterpb.SafeToStopResponse{Ranges: 12, Findings: []*clusterpb.StopFinding{
		{RangeId: 104, Keyspace: "shards", What: "would keep 1 of 3 voters", Next: "stop one node at a time"},
		{What: "not enough space", Next: "add a node"},
	}}, f.err
}

func (f *operateNode) GetPolicy(
	_ context.Context, req *clusterpb.GetPolicyRequest,
) (*clusterpb.GetPolicyResponse, error) {
	f.requests = append(f.requests, req)
	if req.Keyspace == "" {
		return &clusterpb.GetPolicyResponse{Stored: f.policy, Effective: policy.Cluster(f.policy)}, f.err
	}
	own := &metapb.PolicyRecord{KeyspaceId: 100}
	return &clusterpb.GetPolicyResponse{Stored: own, Effective: policy.Keyspace(100, own, f.policy)}, f.err
}

func (f *operateNode) SetPolicy(
	_ context.Context, req *clusterpb.SetPolicyRequest,
) (*clusterpb.SetPolicyResponse, error) {
	f.requests = append(f.requests, req)
	p := proto.CloneOf(req.Policy)
	p.Generation++
	resp := &clusterpb.SetPolicyResponse{Policy: p}
	if req.Keyspace != "" {
		resp.Warnings = []string{"no node matches ~ssd"}
	}
	return resp, f.err
}

func (f *operateNode) TransferRange(
	_ context.Context, req *clusterpb.TransferRangeRequest,
) (*clusterpb.TransferRangeResponse, error) {
	f.requests = append(f.requests, req)
	return &clusterpb.TransferRangeResponse{FromNode: 1, ToNode: req.ToNode}, f.err
}

func (f *operateNode) ExplainRange(
	_ context.Context, req *clusterpb.ExplainRangeRequest,
) (*clusterpb.ExplainRangeResponse, error) {
	f.requests = append(f.requests, req)
	d, err := desctest.Parse("r104 ks100 [-∞, k) gen 5: 1@n1 2@n2 3@n3 next 4")
	if err != nil {
		return nil, err
	}
	return &clusterpb.ExplainRangeResponse{
		Scheduler: 2,
		Explanation: &metapb.Explanation{
			Range:    d,
			Decision: "n3 → n5",
			Reason:   "n3 has failed",
			Goal:     "replace",
			FromNode: 3,
			Sieve: []*metapb.SieveRule{
				{Name: "free", Text: "holds no replica of it yet", Excluded: []uint64{1, 2, 3}},
				{Name: "active", Text: "is active"},
			},
			UnderWay: "adding a learner on n5",
			Advice:   []string{"add a node", "restart n3"},
			Candidates: []*metapb.Candidate{
				{NodeId: 4, Against: []string{"cordoned", "disk full"}, Score: 2},
				{NodeId: 5, Allowed: true, InFavour: []string{"new zone b"}, Score: 0.25},
				{NodeId: 1, Holds: true, Allowed: true, Score: 0.5},
				{NodeId: 6, Allowed: true, Score: 0.125},
			},
		},
	}, f.err
}

func serveOperateNode(t *testing.T, f *operateNode) map[string]string {
	if f.policy == nil {
		f.policy = &metapb.PolicyRecord{Generation: 4, Cluster: &metapb.ClusterPolicy{FailedAfterMillis: 600_000}}
	}
	return map[string]string{cli.HostEnv: serve(t, f)}
}

func TestOperateGolden(t *testing.T) {
	at := serveOperateNode(t, &operateNode{})
	var b strings.Builder
	for _, args := range []string{
		"node cordon db3",
		"node cordon n3 db4 -o json",
		"node uncordon 3 --dry-run",
		"node recommission n3",
		"node rm n3 --yes-it-is-dead n3",
		"node rm n3 --dry-run",
		"node drain n3",
		"node decommission n3 n4 --dry-run",
		"node decommission n3 -o json",
		"node safe-to-stop n1",
		"node safe-to-stop n1 --hold 1h",
		"node safe-to-stop n1 n2 --hold 1h -o json",
		"op ls",
		"op ls --all -o json",
		"op show 7",
		"op show op7 -o json",
		"op cancel 7",
		"op pause 7",
		"op resume 7 --dry-run",
		"policy show",
		"policy show --keyspace shards",
		"policy show --keyspace shards -o json",
		"policy set replace_after=5m balance=off",
		"policy set replace_after=10m",
		"policy set snapshot_rate=32MiB --dry-run",
		"policy set replicas=5 -o json",
		"range move --range r104 --to n1,n2,n5",
		"range move --range r104 --to n1,n2,n5 --leader n5 --dry-run",
		"range transfer --range r104 --to n2",
		"range transfer --range r104 --to n1",
		"range transfer --range r104 --to n2 --dry-run -o json",
		"range why r104",
		"range why r104 -o json",
	} {
		stdout, stderr, code := cairn(t, at, strings.Fields(args)...)
		if code != cli.ExitOK || stderr != "" {
			t.Fatalf("%s: got exit code %d, stderr %q; want 0 and none", args, code, stderr)
		}
		b.WriteString("$ cairn " + args + "\n" + stdout)
	}
	golden(t, "operate.txt", b.String())
}

func TestRejectedCommands(t *testing.T) {
	f := &operateNode{}
	at := serveOperateNode(t, f)
	for _, c := range []struct {
		args, want string
		code       int
	}{
		{"node drain", "requires at least 1 arg", cli.ExitUsage},
		{"node drain x n3 y", "2 errors", cli.ExitUsage},
		{"node drain n3 3", "duplicate node db3", cli.ExitUsage},
		{"node rm n3", "--yes-it-is-dead db3", cli.ExitUsage},
		{"node rm db3 --yes-it-is-dead db4", "--yes-it-is-dead db3", cli.ExitUsage},
		{"node safe-to-stop n3 --hold -1h", "negative duration -1h0m0s", cli.ExitUsage},
		{"range move --range x --to y --leader z", "3 errors", cli.ExitUsage},
		{"range move --range r1", `"to" not set`, cli.ExitUsage},
		{"range transfer --range r1 --to r2", `unknown node "r2" (nodes: n1, n2, db3, db4, db5)`, cli.ExitUsage},
		{"range why n1", `invalid range ID "n1"`, cli.ExitUsage},
		{"policy set pg", "add KEY=VALUE", cli.ExitUsage},
		{"policy set pg --keyspace orders replicas=5", "at most one name", cli.ExitUsage},
		{"policy show replicas=5", "unexpected argument", cli.ExitUsage},
		{"op show x", `invalid operation ID "x"`, cli.ExitUsage},
		{"op cancel 0", `invalid operation ID "0"`, cli.ExitUsage},
	} {
		stdout, stderr, code := cairn(t, at, strings.Fields(c.args)...)
		if code != c.code || stdout != "" || !strings.Contains(stderr, c.want) {
			t.Errorf("%s: got exit code %d, stdout %q, stderr %q; want %d, none, %q",
				c.args, code, stdout, stderr, c.code, c.want)
		}
	}
	if len(f.requests) != 0 {
		t.Errorf("got requests %v for invalid command lines, want none", f.requests)
	}
	if stdout, stderr, code := cairn(t, at, "policy", "set", "moves=0", "x=1"); code != cli.ExitUsage ||
		stdout != "" || !strings.Contains(stderr, "2 errors") {
		t.Errorf("policy set with two invalid keys: got exit code %d, stdout %q, stderr %q; want %d and both errors",
			code, stdout, stderr, cli.ExitUsage)
	}
	f.err = status.Error(codes.FailedPrecondition, "operation 7 is active")
	const want = "cairn: node drain: operation 7 is active\n"
	if stdout, stderr, code := cairn(t, at, "node", "drain", "n3", "--wait"); code != cli.ExitFailed ||
		stdout != "" || stderr != want {
		t.Errorf("node drain: got exit code %d, stdout %q, stderr %q; want %d, none, %q",
			code, stdout, stderr, cli.ExitFailed, want)
	}
}

func TestNodesChangedBeforeErrorArePrinted(t *testing.T) {
	at := serveOperateNode(t, &operateNode{})
	stdout, stderr, code := cairn(t, at, "node", "cordon", "n3", "n9")
	if code != cli.ExitFailed || !strings.Contains(stdout, "db3") || !strings.Contains(stderr, "nodes: n1, n2, db3") {
		t.Errorf("got exit code %d, stdout %q, stderr %q; want %d, db3, and the error for n9",
			code, stdout, stderr, cli.ExitFailed)
	}
}

func TestPolicyWarnings(t *testing.T) {
	at := serveOperateNode(t, &operateNode{})
	stdout, stderr, code := cairn(t, at, "policy", "set", "--keyspace", "shards", "constraints=~ssd")
	if code != cli.ExitOK || stderr != "warning: no node matches ~ssd\n" || stdout != "constraints: default -> ~ssd\n" {
		t.Errorf("got exit code %d, stdout %q, stderr %q; want 0, the change and a warning", code, stdout, stderr)
	}
}

func TestNotSafeToStop(t *testing.T) {
	at := serveOperateNode(t, &operateNode{unsafe: true})
	stdout, stderr, code := cairn(t, at, "node", "safe-to-stop", "n1", "n2")
	wantOut := "r104 of shards: would keep 1 of 3 voters\n  hint: stop one node at a time\n" +
		"not enough space\n  hint: add a node\nchecked 12 ranges\n"
	if wantErr := "cairn: not safe to stop n1,n2 now\n"; code != exitUnsafe || stdout != wantOut || stderr != wantErr {
		t.Errorf("got exit code %d, stdout %q, stderr %q; want %d, %q, %q",
			code, stdout, stderr, exitUnsafe, wantOut, wantErr)
	}
}

// TestWaitForOperation checks the progress lines, which replace the bar without a terminal, and the exit codes.
func TestWaitForOperation(t *testing.T) {
	kind := metapb.OperationKind_OPERATION_KIND_DECOMMISSION
	running, done, cancelled := sampleOperation(kind, opRunning), sampleOperation(kind,
		opDone), sampleOperation(kind, opCancelled)
	running.Waiting = "waiting because n5 is full"
	done.Left, done.BytesLeft, done.EstimateMicros, done.Outcome = 0, 0, 0, "n3, n4 left the cluster"
	cancelled.Outcome = "cancelled with 10 of 40 left"
	progress := "operation 7: 30 of 40, 1024 MiB left, ETA 1m32s  waiting because db5 is full\n"
	for _, c := range []struct {
		args   string
		watch  []*metapb.Operation
		stdout string // a substring of the expected output
		stderr string
		code   int
	}{
		{"op show 7 --wait", []*metapb.Operation{running, running, done}, "db3, db4 left the cluster",
			progress + "operation 7: 40 of 40\n", cli.ExitOK},
		{"node decommission n3 n4 --wait", []*metapb.Operation{done}, "done", "operation 7: 40 of 40\n", cli.ExitOK},
		{"op show 7 --wait", []*metapb.Operation{running, cancelled}, "cancelled",
			progress +
				"operation 7: 30 of 40, 1024 MiB left, ETA 1m32s\ncairn: operation 7 did not succeed: cancelled with 10 of 40 left\n",
			exitUnsuccessful},
		{"op show 7 --wait --timeout 300ms", []*metapb.Operation{running}, "",
			progress +
				"cairn: stopped waiting (--timeout 300ms exceeded), but operation 7 is still running: see cairn op show 7\n",
			exitStillRunning},
	} {
		at := serveOperateNode(t, &operateNode{watch: c.watch})
		stdout, stderr, code := cairn(t, at, strings.Fields(c.args)...)
		if code != c.code || !strings.Contains(stdout, c.stdout) || stderr != c.stderr {
			t.Errorf("%s: got exit code %d, stdout %q, stderr %q; want %d, %q, %q",
				c.args, code, stdout, stderr, c.code, c.stdout, c.stderr)
		}
	}
	at := serveOperateNode(t, &operateNode{
		fakeNode: fakeNode{err: status.Error(codes.NotFound, "unknown operation 7")},
	})
	if _, stderr, code := cairn(t, at, "op", "show", "--wait", "7"); code != cli.ExitFailed ||
		!strings.Contains(stderr, "unknown operation 7") {
		t.Errorf("unknown operation: got exit code %d, %q; want %d and the node's error", code, stderr, cli.ExitFailed)
	}
}

func TestProgressBar(t *testing.T) {
	var b strings.Builder
	p := &progress{stderr: &b, bar: true}
	op := sampleOperation(metapb.OperationKind_OPERATION_KIND_DRAIN, opRunning)
	p.show(op)
	p.show(op) // prints nothing, because nothing changed
	op.Left, op.BytesLeft = 0, 0
	p.show(op)
	p.end()
	want := "\r\x1b[K[" + strings.Repeat("#", 22) + strings.Repeat(" ", 8) +
		"] 30 of 40, 1024 MiB left, ETA 1m32s\r\x1b[K[" + strings.Repeat("#", 30) + "] 40 of 40, ETA 1m32s\n"
	if b.String() != want {
		t.Errorf("got %q, want %q", b.String(), want)
	}
}

func completions(t *testing.T, at map[string]string, args ...string) []string {
	t.Helper()
	out, _, code := cairn(t, at, append([]string{"__complete"}, args...)...)
	if code != cli.ExitOK {
		t.Errorf("complete %q: got exit code %d, want 0", args, code)
	}
	var values []string
	for line := range strings.Lines(out) {
		if value, _, _ := strings.Cut(strings.TrimSpace(line), "\t"); !strings.HasPrefix(value, ":") && value != "" {
			values = append(values, value)
		}
	}
	return values
}

func TestCompletions(t *testing.T) {
	at := serveOperateNode(t, &operateNode{})
	for args, want := range map[string]string{
		"node drain ":                          "n1 n2 db3 db4 db5",
		"node drain db3 ":                      "n1 n2 db4 db5",
		"range move --range r1 --to db3,":      "db3,n1 db3,n2 db3,db4 db3,db5",
		"range transfer --range r1 --to ":      "n1 n2 db3 db4 db5",
		"node rm db3 --yes-it-is-dead ":        "n1 n2 db4 db5",
		"op cancel ":                           "7 8 9",
		"policy show --keyspace ":              "root meta sys default",
		"policy set bal":                       "balance=",
		"policy set balance=":                  "balance=default",
		"start --log-level ":                   "debug info warn error",
		"start --auto-compaction-mode ":        "periodic revision",
		"node ls -o ":                          "table json",
		"keyspace create ":                     "--sharded --single",
		"range split --keyspace shards --key ": "",
	} {
		words := strings.Split(args, " ")
		if got := strings.Join(completions(t, at, words...), " "); got != want {
			t.Errorf("complete %q: got %q, want %q", args, got, want)
		}
	}
	if got := completions(t, map[string]string{cli.HostEnv: "127.0.0.1:1"}, "node", "drain", ""); len(got) != 0 {
		t.Errorf("complete without a reachable node: got %q, want nothing", got)
	}
}

// TestAllArgumentsAndFlagsHaveCompletions checks that the shell never completes file names, except where a file is
// expected.
func TestAllArgumentsAndFlagsHaveCompletions(t *testing.T) {
	// Values with these placeholders are completed with data from a node.
	dynamic := map[string]bool{"NODE": true, "NODES": true, "ID": true, "KEYSPACE": true}
	noFiles := reflect.ValueOf(cobra.NoFileCompletions).Pointer()
	var walk func(c *cobra.Command)
	walk = func(c *cobra.Command) {
		for _, sub := range c.Commands() {
			walk(sub)
		}
		for _, word := range strings.Fields(c.Use)[1:] {
			word = strings.Trim(word, "[]…")
			if c.ValidArgsFunction == nil && word != "FILE" ||
				dynamic[word] && reflect.ValueOf(c.ValidArgsFunction).Pointer() == noFiles {
				t.Errorf("%s does not complete %s", c.CommandPath(), word)
			}
		}
		c.LocalFlags().VisitAll(func(f *pflag.Flag) {
			name, usage := pflag.UnquoteUsage(f)
			complete, has := c.GetFlagCompletionFunc(f.Name)
			if !has && name != "FILE" || dynamic[name] && reflect.ValueOf(complete).Pointer() == noFiles {
				t.Errorf("%s does not complete --%s %s: %s", c.CommandPath(), f.Name, name, usage)
			}
		})
	}
	walk(newRoot(cli.Env{Out: io.Discard, Err: io.Discard, Getenv: func(string) string { return "" }}))
}

func TestWhatIfRefusesKeysThatItCannotAssume(t *testing.T) {
	at := serveOperateNode(t, &operateNode{})
	for _, assignment := range []string{"failover_after=5s", "failover_after=0", "replace_after=5m"} {
		_, stderr, code := cairn(t, at, "what-if", "replicas=5", assignment)
		if code != cli.ExitUsage || !strings.Contains(stderr, "be assumed") {
			t.Errorf("%s: got exit code %d, stderr %q; want a refusal", assignment, code, stderr)
		}
	}
}

func TestFirstArgumentSelectsPolicy(t *testing.T) {
	for args, want := range map[string]*clusterpb.GetPolicyRequest{
		"policy show pg":               {Keyspace: "pg"},
		"policy set pg replicas=5":     {Keyspace: "pg"},
		"policy set pg/2 leaders=+ssd": {Keyspace: "pg", Shard: new(uint32(2))},
	} {
		f := &operateNode{}
		_, stderr, code := cairn(t, serveOperateNode(t, f), strings.Fields(args)...)
		if code != cli.ExitOK || !proto.Equal(f.requests[0], want) {
			t.Errorf("%s: got exit code %d, %q, requests %v; want 0, first %v", args, code, stderr, f.requests, want)
		}
	}
}

func TestRepeatedPolicyKeyIsRefused(t *testing.T) {
	at := serveOperateNode(t, &operateNode{})
	for _, command := range []string{"policy set pg", "what-if pg", "shard-group create pg --shards 1"} {
		_, stderr, code := cairn(t, at, strings.Fields(command+" constraints=+ssd constraints=-zone=a")...)
		if code != cli.ExitUsage || !strings.Contains(stderr, "constraints is given twice") {
			t.Errorf("%s: got exit code %d, stderr %q; want a refusal", command, code, stderr)
		}
	}
}
