package agentclient

import (
	"reflect"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/shard"
)

func TestRouteTableAddsUpResponses(t *testing.T) {
	const up = clusterpb.RoutedNodeHealth_ROUTED_NODE_HEALTH_UP
	copies := []*clusterpb.RoutedCopy{
		{ReplicaId: 11, NodeId: 1, Voter: true},
		{ReplicaId: 12, NodeId: 2, Voter: true},
		{ReplicaId: 13, NodeId: 3, CatchingUp: true},
		{ReplicaId: 14, NodeId: 4, Observer: true},
	}
	var table routeTable
	for _, resp := range []*clusterpb.WatchRoutesResponse{
		{Group: &clusterpb.RoutedGroup{GroupId: 6, Shards: 9}, Routes: []*clusterpb.ShardRoute{{Shard: 8}}},
		{Group: &clusterpb.RoutedGroup{GroupId: 7, Shards: 2}, Nodes: []*clusterpb.RoutedNode{
			{NodeId: 1, Endpoint: "a:1", Health: up},
			{NodeId: 2, Endpoint: "old:1", Health: up},
			{NodeId: 3, Endpoint: "c:1", Health: up},
		}},
		{Routes: []*clusterpb.ShardRoute{{Shard: 1, Epoch: 4, LeaderNodeId: 1, Copies: copies}}},
		{
			Nodes: []*clusterpb.RoutedNode{{NodeId: 1, Endpoint: "a:1", Health: up, UnhealthyShards: []uint32{1}}},
			Routes: []*clusterpb.ShardRoute{
				{Shard: 1, Epoch: 5, LeaderNodeId: 2, LeaderEndpoint: "b:1", Copies: copies},
			},
		},
	} {
		table.apply(resp)
	}
	want := shard.Routes{GroupID: 7, Shards: 2, Stale: true, Routes: []shard.Route{{
		ID:     1,
		Epoch:  5,
		Leader: 12,
		Copies: []shard.RouteCopy{
			{Member: shard.Member{Replica: 11, Node: 1, Endpoint: "a:1", Voter: true}},
			{Member: shard.Member{Replica: 12, Node: 2, Endpoint: "b:1", Voter: true}, Healthy: true},
			{Member: shard.Member{Replica: 13, Node: 3, Endpoint: "c:1"}},
			{Member: shard.Member{Replica: 14, Node: 4, Observer: true}},
		},
	}}}
	if got := agentwire.DecodeRoutes(table.encode(true /* stale */)); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
