package main

import (
	"context"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// nodesNode serves ListNodes with a fixed response.
type nodesNode struct {
	clusterpb.UnimplementedClusterServer
	resp *clusterpb.ListNodesResponse
}

func (f *nodesNode) ListNodes(context.Context, *clusterpb.ListNodesRequest) (*clusterpb.ListNodesResponse, error) {
	return f.resp, nil
}

func TestNodeLs(t *testing.T) {
	f := &nodesNode{resp: &clusterpb.ListNodesResponse{ToldBy: 1, Nodes: []*clusterpb.NodeInfo{
		{
			Record: &metapb.NodeRecord{
				NodeId:     1,
				Name:       "db1",
				Address:    "10.0.0.1:7400",
				Version:    "1.1.0",
				State:      metapb.NodeState_NODE_STATE_ACTIVE,
				Generation: 4,
				Locality:   []*metapb.LocalityTier{{Key: "zone", Value: "a"}},
				Attributes: []string{"ssd"},
				Cpus:       8,
				Draining:   true,
				Cordoned:   true,
			},
			Health: &metapb.NodeHealth{
				NodeId:      1,
				HeardMicros: 412_000,
				Reporters:   []uint64{2, 3},
				Supporters:  []uint64{2},
				Why:         "supported by 1 of 2 nodes that share ranges with it, not by n3; heartbeats arrive",
				Slow:        "disk syncs take 210ms",
				Load: &metapb.NodeLoad{
					Replicas: 12,
					Leaders:  4,
					Store:    &metapb.Pool{Id: "disk 8:1", Used: 1 << 30, Capacity: 10 << 30},
					Storages: []*metapb.StorageVitals{
						{Group: "cache", Pools: map[string]*metapb.Pool{
							"data":   {Id: "disk 8:16", Used: 30 << 30, Capacity: 120 << 30},
							"memory": {Id: "memory", Used: 5 << 30, Capacity: 15 << 30},
						}},
						{Group: "pg", Pools: map[string]*metapb.Pool{
							"data": {Id: "disk 8:16", Used: 30 << 30, Capacity: 120 << 30},
							"wal":  {Id: "disk 8:1", Used: 1 << 30, Capacity: 10 << 30},
						}},
						{Group: "plain"},
					},
					SyncMicros: 210_000,
				},
			},
		},
		{
			Record: &metapb.NodeRecord{
				NodeId:  2,
				Address: "10.0.0.2:7400",
				Version: "1.1.0",
				State:   metapb.NodeState_NODE_STATE_FAILED,
				Epoch:   1,
			},
			Health: &metapb.NodeHealth{NodeId: 2, HeardMicros: -1, SuspectedMicros: 0, Why: "suspect for 5m0s"},
		},
		{
			Record: &metapb.NodeRecord{
				NodeId:  3,
				Name:    "db3",
				Address: "10.0.0.3:7400",
				State:   metapb.NodeState_NODE_STATE_LEFT,
				Reason:  "decommissioned",
			},
		},
	}}}
	address := serve(t, f)
	for _, c := range []struct{ args, file string }{
		{"node ls", "nodes.txt"}, {"node ls --pools", "nodes_pools.txt"}, {"node ls -o json", "nodes.json"},
	} {
		stdout, stderr, code := cairn(t, nil, append(strings.Fields(c.args), "--host", address)...)
		if code != cli.ExitOK || stderr != "" {
			t.Fatalf("%s: got exit code %d, stderr %q; want 0 and none", c.args, code, stderr)
		}
		golden(t, c.file, stdout)
	}
	f.resp = &clusterpb.ListNodesResponse{}
	stdout, stderr, code := cairn(t, nil, "node", "ls", "-o", "json", "--host", address)
	const want = "{\n  \"nodes\": [],\n  \"told_by\": 0,\n  \"remembered\": false\n}\n"
	if code != cli.ExitOK || stdout != want || !strings.Contains(stderr, "no recent health data") {
		t.Errorf("without health data: got exit code %d, stdout %q, stderr %q; want 0, %q, a warning",
			code, stdout, stderr, want)
	}
}
