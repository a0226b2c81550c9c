package main

import (
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

func keptPromise(name string, shards uint32, isGroup bool) *clusterpb.Promise {
	return &clusterpb.Promise{
		Keyspace:      name,
		ShardGroup:    isGroup,
		Shards:        shards,
		Kept:          true,
		Keeping:       shards,
		CopiesWanted:  3,
		CopiesWorking: 3,
		Promised:      "zone",
		Survives:      "zone",
	}
}

func repairingPromise() *clusterpb.Promise {
	p := keptPromise("orders", 256, true /* isGroup */)
	p.Kept, p.Keeping, p.CopiesWorking, p.Survives = false, 172, 2, "none"
	p.LackingCopies = &clusterpb.ShardSet{Count: 84, Shards: []uint32{3, 7, 9, 12}, Details: []string{"n1", "n2"}}
	p.Repair = &clusterpb.Repair{
		CopiesMissing: 84, CopiesInFlight: 4, CopiesDone: 12, BytesLeft: 3 << 30, LeftMicros: 200e6,
	}
	return p
}

// samplePromises has a promise for each wording.
func samplePromises() []*clusterpb.Promise {
	single, owners := keptPromise("pg", 1, true /* isGroup */), keptPromise("jobs", 64, true /* isGroup */)
	single.Primary, single.CopiesWanted, single.CopiesWorking, single.WitnessesWanted = 2, 2, 2, 1
	owners.Dataless = true
	alone := keptPromise("cache", 8, true /* isGroup */)
	alone.CopiesWanted, alone.CopiesWorking, alone.Promised, alone.Survives = 1, 1, "none", "none"
	alone.UnmeasuredNodes = []uint64{1, 2}
	exposed := keptPromise("app", 4, false /* isGroup */)
	exposed.Kept, exposed.Keeping, exposed.Survives = false, 1, "node"
	exposed.Unavailable = &clusterpb.ShardSet{Count: 1, Ranges: []uint64{104}, Details: []string{"no quorum"}}
	exposed.Exposed = &clusterpb.ShardSet{Count: 2, Ranges: []uint64{101, 102}, Details: []string{"zone=a"}}
	exposed.Violating = &clusterpb.ShardSet{Count: 1, Ranges: []uint64{101}, Details: []string{"+ssd"}}
	unknown := keptPromise("events", 16, true /* isGroup */)
	unknown.Kept, unknown.Keeping, unknown.Survives = false, 0, "none"
	unknown.Unknown = &clusterpb.ShardSet{Count: 16}
	return []*clusterpb.Promise{
		keptPromise("root", 1, false /* isGroup */), keptPromise("sys", 1, false /* isGroup */),
		exposed, single, owners, alone, repairingPromise(), unknown,
	}
}

// recoveringNode answers with a broken promise a number of times, and then with a kept one.
type recoveringNode struct {
	fakeNode
	brokenAnswers atomic.Int32
}

func (f *recoveringNode) Status(context.Context, *clusterpb.StatusRequest) (*clusterpb.StatusResponse, error) {
	p := keptPromise("orders", 256, true /* isGroup */)
	if f.brokenAnswers.Add(-1) >= 0 {
		p = repairingPromise()
	}
	return &clusterpb.StatusResponse{Diagnosis: &clusterpb.Diagnosis{Promises: []*clusterpb.Promise{p}}}, nil
}

func TestExitCodeOfStatusFollowsThePromises(t *testing.T) {
	f := &recoveringNode{}
	at := map[string]string{cli.HostEnv: serve(t, f)}
	for _, c := range []struct {
		args          string
		brokenAnswers int32
		code          int
		want          string
	}{
		{"status", 1, cli.ExitOK, "NOT KEPT"},
		{"status --check", 1, exitNotKept, "NOT KEPT"},
		{"status --check -o json", 1, exitNotKept, `"promises_kept": false`},
		{"status --check", 0, cli.ExitOK, "orders: 256 shards, 3 working copies each; survives the loss of any zone\n"},
		{"status --wait", 1, cli.ExitOK, "survives the loss of any zone"},
		{"status --wait --timeout 10ms", 1000, exitNotKept, "12 of 96 copies rebuilt"},
		{"status --timeout 1s", 0, cli.ExitUsage, ""},
	} {
		f.brokenAnswers.Store(c.brokenAnswers)
		stdout, stderr, code := cairn(t, at, strings.Fields(c.args)...)
		if code != c.code || !strings.Contains(stdout, c.want) {
			t.Errorf("%s: got exit code %d, want %d and %q in:\n%s%s", c.args, code, c.code, c.want, stdout, stderr)
		}
	}
	silent := &fakeNode{status: &clusterpb.StatusResponse{Diagnosis: &clusterpb.Diagnosis{}}}
	if _, _, code := cairn(t, nil, "status", "--check", "--host", serveFake(t, silent, nil)); code != exitNotKept {
		t.Errorf("without any promise: got exit code %d, want %d", code, exitNotKept)
	}
}

// weakeningNode reports a weakening for each dry run, and counts the other changes.
type weakeningNode struct {
	*operateNode
	changes atomic.Int32
}

func (f *weakeningNode) weakened(dryRun bool) []*clusterpb.Weakening {
	if !dryRun {
		f.changes.Add(1)
		return nil
	}
	return []*clusterpb.Weakening{{What: "orders would depend on n3"}}
}

func (f *weakeningNode) StartOperation(
	ctx context.Context, req *clusterpb.StartOperationRequest,
) (*clusterpb.StartOperationResponse, error) {
	resp, err := f.operateNode.StartOperation(ctx, req)
	resp.Weakened = f.weakened(req.DryRun)
	return resp, err
}

func (f *weakeningNode) ChangeNode(
	ctx context.Context, req *clusterpb.ChangeNodeRequest,
) (*clusterpb.ChangeNodeResponse, error) {
	resp, err := f.operateNode.ChangeNode(ctx, req)
	resp.Weakened = f.weakened(req.DryRun)
	return resp, err
}

func (f *weakeningNode) SetPolicy(
	ctx context.Context, req *clusterpb.SetPolicyRequest,
) (*clusterpb.SetPolicyResponse, error) {
	resp, err := f.operateNode.SetPolicy(ctx, req)
	resp.Weakened = f.weakened(req.DryRun)
	return resp, err
}

func TestWeakeningNeedsConfirmation(t *testing.T) {
	f := &weakeningNode{operateNode: &operateNode{}}
	serveOperateNode(t, f.operateNode) // gives it its nodes
	at := map[string]string{cli.HostEnv: serve(t, f)}
	for _, command := range []string{
		"node decommission n3",
		"node rm n3 --yes-it-is-dead n3",
		"range move --range r104 --to n1,n2,n5",
		"policy set replicas=1",
	} {
		for _, c := range []struct {
			flags   []string
			code    int
			changes int32
			stderr  string
		}{
			{nil, cli.ExitUsage, 0, "confirm with --yes:\n  orders would depend on db3"},
			{[]string{"--dry-run"}, cli.ExitOK, 0, "warning: orders would depend on db3"},
			{[]string{"--yes"}, cli.ExitOK, 1, ""},
		} {
			_, stderr, code := cairn(t, at, slices.Concat(strings.Fields(command), c.flags)...)
			if changes := f.changes.Swap(0); code != c.code || changes != c.changes ||
				!strings.Contains(stderr, c.stderr) {
				t.Errorf("%s: got exit code %d, %d changes and %q, want %+v", command, code, changes, stderr, c)
			}
		}
	}
}
