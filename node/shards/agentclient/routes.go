package agentclient

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/api/clusterpb"
)

// This file passes the public stream of routes (api/clusterpb/routes.proto) on to an agent.

// RouteSource is Cluster.WatchRoutes within the node. It calls send with each encoded response, and always returns an
// error.
type RouteSource func(ctx context.Context, req *clusterpb.WatchRoutesRequest, send func([]byte) error) error

// routeTable is the sum of the responses of one stream.
type routeTable struct {
	group  *clusterpb.RoutedGroup
	nodes  map[uint64]*clusterpb.RoutedNode
	routes map[uint32]*clusterpb.ShardRoute
}

// relayRoutes serves the agent's stream of routes until the session in ctx ends.
func (a *Client) relayRoutes(ctx context.Context) {
	for ctx.Err() == nil {
		err := a.relayRoutesOnce(ctx)
		a.cfg.Logger.Debug("the routes of a storage agent are interrupted", "group", a.cfg.Group, "cause", err)
		select {
		case <-time.After(routesRetry):
		case <-ctx.Done():
		}
	}
}

// relayRoutesOnce waits until the agent wants the routes, and then sends it the whole map after each update.
func (a *Client) relayRoutesOnce(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := a.client.Routes(ctx)
	if err != nil {
		return err
	}
	if _, err := stream.Recv(); err != nil {
		return err
	}
	var table routeTable
	return a.cfg.Routes(ctx, &clusterpb.WatchRoutesRequest{Group: a.cfg.Group}, func(encoded []byte) error {
		resp := &clusterpb.WatchRoutesResponse{}
		if err := proto.Unmarshal(encoded, resp); err != nil {
			return err
		}
		table.apply(resp)
		if !resp.Complete {
			return nil
		}
		return stream.Send(table.encode(resp.Stale))
	})
}

// apply adds a response. The first response of a stream without a cursor has the group.
func (t *routeTable) apply(resp *clusterpb.WatchRoutesResponse) {
	if resp.Group != nil {
		t.group = resp.Group
		t.nodes = map[uint64]*clusterpb.RoutedNode{}
		t.routes = map[uint32]*clusterpb.ShardRoute{}
	}
	for _, id := range resp.Removed {
		delete(t.routes, id)
	}
	for _, n := range resp.Nodes {
		t.nodes[n.NodeId] = n
	}
	for _, r := range resp.Routes {
		t.routes[r.Shard] = r
	}
}

func (t *routeTable) encode(stale bool) *agentpb.RoutesRequest {
	req := &agentpb.RoutesRequest{GroupId: t.group.GetGroupId(), Shards: t.group.GetShards(), Stale: stale}
	for _, id := range slices.Sorted(maps.Keys(t.routes)) {
		req.Routes = append(req.Routes, t.encodeRoute(t.routes[id]))
	}
	return req
}

func (t *routeTable) encodeRoute(r *clusterpb.ShardRoute) *agentpb.Route {
	route := &agentpb.Route{Shard: r.Shard, Epoch: r.Epoch}
	for _, c := range r.Copies {
		node := t.nodes[c.NodeId]
		member := &agentpb.Member{
			Replica:  c.ReplicaId,
			Node:     c.NodeId,
			Endpoint: node.GetEndpoint(),
			Voter:    c.Voter,
			Observer: c.Observer,
		}
		if c.NodeId == r.LeaderNodeId {
			route.Leader = c.ReplicaId
			member.Endpoint = cmp.Or(r.LeaderEndpoint, member.Endpoint)
		}
		_, hasFailed := slices.BinarySearch(node.GetUnhealthyShards(), r.Shard)
		isUp := node.GetHealth() == clusterpb.RoutedNodeHealth_ROUTED_NODE_HEALTH_UP
		route.Copies = append(route.Copies,
			&agentpb.RouteCopy{Member: member, Healthy: isUp && !hasFailed && !c.CatchingUp})
	}
	return route
}
