package main

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/shards/drill"
)

// groupNode serves the group kv with three shards, of which shard 1 has a fault. It records each request for a change.
type groupNode struct {
	clusterpb.UnimplementedClusterServer
	clusterpb.UnimplementedDrillsServer
	fault string

	mu      sync.Mutex
	changed []uint32
}

func (f *groupNode) has(fault string, shard uint32) bool { return f.fault == fault && shard == 1 }

func (f *groupNode) record(shard uint32, dryRun bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !dryRun {
		f.changed = append(f.changed, shard)
	}
}

func (f *groupNode) ListKeyspaces(
	context.Context, *clusterpb.ListKeyspacesRequest,
) (*clusterpb.ListKeyspacesResponse, error) {
	group := &metapb.KeyspaceRecord{Name: "kv", ShardGroup: &metapb.ShardGroup{Shards: 3}}
	return &clusterpb.ListKeyspacesResponse{Keyspaces: []*metapb.KeyspaceRecord{group}}, nil
}

// ListShards returns one shard for each call.
func (f *groupNode) ListShards(
	_ context.Context, req *clusterpb.ListShardsRequest,
) (*clusterpb.ListShardsResponse, error) {
	if req.Group != "kv" {
		return nil, status.Error(codes.NotFound, "no such group")
	}
	leader := &clusterpb.CopyStatus{NodeId: 1, Serves: true, Owns: fmt.Sprint("part ", req.First), MemoryBytes: 5 << 20}
	st := &clusterpb.ShardStatus{
		Shard:       req.First,
		Descriptor_: &metapb.RangeDescriptor{ShardLeader: &metapb.ShardLeader{NodeId: 1}},
		Copies:      []*clusterpb.CopyStatus{leader},
	}
	return &clusterpb.ListShardsResponse{Shards: []*clusterpb.ShardStatus{st}, Next: (req.First + 1) % 3}, nil
}

func (f *groupNode) ListBackups(
	_ context.Context, req *clusterpb.ListBackupsRequest,
) (*clusterpb.ListBackupsResponse, error) {
	switch {
	case f.has("refuses", req.Shard):
		return nil, status.Error(codes.FailedPrecondition, "no repository")
	case f.has("empty", req.Shard):
		return &clusterpb.ListBackupsResponse{}, nil
	}
	return &clusterpb.ListBackupsResponse{Backups: []*metapb.ShardBackup{{Name: "old"}}}, nil
}

func (f *groupNode) BackUpShard(
	_ context.Context, req *clusterpb.BackUpShardRequest,
) (*clusterpb.BackUpShardResponse, error) {
	f.record(req.Shard, req.DryRun)
	if f.has("fails", req.Shard) {
		return &clusterpb.BackUpShardResponse{NodeId: 1, Failure: "the disk is full"}, nil
	}
	return &clusterpb.BackUpShardResponse{NodeId: 1, Backup: &metapb.ShardBackup{Name: "new"}}, nil
}

func (f *groupNode) ReplaceShardData(
	_ context.Context, req *clusterpb.ReplaceShardDataRequest,
) (*clusterpb.ReplaceShardDataResponse, error) {
	if f.has("refuses", req.Shard) {
		return nil, status.Error(codes.FailedPrecondition, "no backup fits")
	}
	f.record(req.Shard, req.DryRun)
	op := &metapb.Operation{OpId: 100 + uint64(req.Shard)}
	op.Replacement = &metapb.Replacement{Notes: []string{"From b1."}}
	return &clusterpb.ReplaceShardDataResponse{Operation: op}, nil
}

func (f *groupNode) WatchOperation(
	req *clusterpb.WatchOperationRequest, out clusterpb.Cluster_WatchOperationServer,
) error {
	op := &metapb.Operation{OpId: req.OpId, State: metapb.OperationState_OPERATION_STATE_DONE}
	if f.has("fails", uint32(req.OpId-100)) {
		op.State, op.Outcome = metapb.OperationState_OPERATION_STATE_FAILED, "bad checksum"
	}
	return out.Send(&clusterpb.WatchOperationResponse{Operation: op})
}

func (f *groupNode) RunDrill(req *clusterpb.RunDrillRequest, out clusterpb.Drills_RunDrillServer) error {
	f.record(req.Shard, req.DryRun)
	switchover := &metapb.DrillResult{Part: drill.Switchover, Outcome: drill.Passed}
	restore := &metapb.DrillResult{Part: drill.Restore, Outcome: drill.Passed}
	switch {
	case f.has("fails", req.Shard):
		restore.Outcome = drill.Failed
	case f.has("stalls", req.Shard):
		switchover.Outcome = drill.Failed
	case f.fault != "" && req.Shard != 1:
		restore.Outcome = drill.Skipped
	}
	return out.Send(&clusterpb.RunDrillResponse{Results: []*metapb.DrillResult{switchover, restore}})
}

func TestCommandsActOnAllShardsOfGroup(t *testing.T) {
	const restore = "shard restore kv --latest"
	for _, c := range []struct {
		command, fault string
		code           int
		changed        string
		want           []string // with single spaces
	}{
		{"shard ls kv", "", cli.ExitOK, "[]", []string{"COPIES MEMORY OWNS", "5120 KiB part 2"}},
		{"shard backup ls kv", "empty", cli.ExitOK, "[]", []string{"kv/0 old", "kv/1 none", "kv/2 old"}},
		{"shard backup ls kv", "refuses", cli.ExitFailed, "[]", []string{"kv/2 old", "kv/1: no repository"}},
		{"shard backup ls kv -o json", "", cli.ExitOK, "[]", []string{`"shard": "kv/2", "name": "old"`}},
		{"shard backup ls other", "", cli.ExitUsage, "[]", []string{"want GROUP/NUMBER, or a group"}},
		{"shard backup create kv/2 --wait", "", cli.ExitOK, "[2]", []string{"backed up kv/2"}},
		{"shard backup create kv --wait", "", cli.ExitOK, "[0 1 2]", []string{"kv/2 (3 of 3)", "kv/2 n1 new"}},
		{"shard backup create kv --wait", "fails", exitUnsuccessful, "[0 1 2]", []string{"1 of 3", "disk is full"}},
		{restore, "", cli.ExitUsage, "[]", []string{"add --wait"}},
		{restore + " --dry-run", "", cli.ExitOK, "[]", []string{"kv/2 planned From b1."}},
		{restore + " --wait", "", cli.ExitOK, "[0 1 2]", []string{"different points in time", "kv/2 done"}},
		{restore + " --wait", "refuses", cli.ExitFailed, "[]", []string{"kv/1: no backup fits", "no restore was"}},
		{restore + " --wait", "fails", exitUnsuccessful, "[0 1]", []string{"before kv/2", "--from-shard 1"}},
		{restore + " --wait --from-shard 1", "", cli.ExitOK, "[1 2]", nil},
		{restore + " --wait --from-shard 3", "", cli.ExitUsage, "[]", nil},
		{"shard restore kv --to-lsn 0/1 --wait", "", cli.ExitUsage, "[]", []string{"its own log"}},
		{"shard upgrade kv --bin-dir /new", "", cli.ExitUsage, "[]", []string{"several shards"}},
		{"drill --yes", "", cli.ExitOK, "[0 1 2]", []string{"SHARD PART", "kv/2 restore passed"}},
		{"drill kv --yes", "skips", exitUntested, "[0 1 2]", []string{"2 of 3"}},
		{"drill kv --yes", "fails", exitUnsuccessful, "[0 1 2]", []string{"kv/1 restore failed"}},
		{"drill kv --yes", "stalls", exitUnsuccessful, "[0 1]", []string{"before kv/2"}},
		{"drill kv --yes --at 03:00", "", cli.ExitUsage, "[]", []string{"single shard"}},
	} {
		f := &groupNode{fault: c.fault}
		host := serve(t, f, func(s *grpc.Server) { clusterpb.RegisterDrillsServer(s, f) })
		stdout, stderr, code := cairn(t, map[string]string{cli.HostEnv: host}, strings.Fields(c.command)...)
		f.mu.Lock()
		if changed := fmt.Sprint(f.changed); code != c.code || changed != c.changed {
			t.Errorf("%s, fault %q: got exit code %d and changes of the shards %s, want %d and %s:\n%s",
				c.command, c.fault, code, changed, c.code, c.changed, stderr)
		}
		f.mu.Unlock()
		for _, want := range c.want {
			if !strings.Contains(strings.Join(strings.Fields(stdout+stderr), " "), want) {
				t.Errorf("%s, fault %q: got\n%s%s\nwant %q in it", c.command, c.fault, stdout, stderr, want)
			}
		}
	}
}
