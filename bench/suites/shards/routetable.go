package shards

import (
	"context"
	"slices"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
)

// routeTable is the routing map of the clients for a manager that client.ShardMap cannot follow. It is safe for
// concurrent use.
type routeTable struct {
	mu     sync.Mutex
	routes []client.ShardRoute // by shard
}

func newRouteTable(shards int) *routeTable {
	t := &routeTable{routes: make([]client.ShardRoute, shards)}
	for id := range shard.ID(shards) {
		t.routes[id].ID = id
	}
	return t
}

// followIndex returns a table that follows the descriptors in a cluster's index until ctx ends. Version 0.4 has no
// stream of routes. The cluster must have only one shard group.
func followIndex(ctx context.Context, endpoint string, shards int) (*routeTable, error) {
	c, err := clientv3.New(clientv3.Config{Context: ctx, Endpoints: []string{endpoint}, Logger: zap.NewNop()})
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { _ = c.Close() })
	ctx = load.WithKeyspace(ctx, "meta")
	initial, err := c.Get(ctx, "", clientv3.WithPrefix())
	if err != nil {
		return nil, err
	}
	t := newRouteTable(shards)
	endpoints := map[uint64]string{} // by node; a descriptor has only that of its leader
	update := func(value []byte) {
		var d metapb.RangeDescriptor
		if proto.Unmarshal(value, &d) == nil && d.Shard != nil {
			endpoints[d.ShardLeader.GetNodeId()] = d.ShardLeader.GetEndpoint()
			t.set(routeOf(&d, endpoints))
		}
	}
	for _, kv := range initial.Kvs {
		update(kv.Value)
	}
	go func() {
		for resp := range c.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(initial.Header.Revision+1)) {
			for _, event := range resp.Events {
				update(event.Kv.Value)
			}
		}
	}()
	return t, nil
}

// Len implements client.Routes.
func (t *routeTable) Len() int { return len(t.routes) }

// Partition implements client.Routes.
func (t *routeTable) Partition() shard.Partition { return shard.Modulo }

// At implements client.Routes.
func (t *routeTable) At(key string) client.ShardRoute { return t.Route(client.ShardOf(key, t.Len())) }

// Endpoints implements client.Routes. The table follows all moves, so no request has to search other nodes.
func (t *routeTable) Endpoints() []string { return nil }

// Route implements client.Routes.
func (t *routeTable) Route(id shard.ID) client.ShardRoute {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.routes[id]
}

// Heal implements client.Routes.
func (t *routeTable) Heal(update client.ShardRoute) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if route := &t.routes[update.ID]; update.Epoch > route.Epoch {
		route.Epoch, route.Leader = update.Epoch, update.Leader
	}
}

// set replaces a route, but keeps a later leader that a client has found.
func (t *routeTable) set(route client.ShardRoute) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if known := t.routes[route.ID]; known.Epoch > route.Epoch {
		route.Epoch, route.Leader = known.Epoch, known.Leader
	}
	t.routes[route.ID] = route
}

func routeOf(d *metapb.RangeDescriptor, endpoints map[uint64]string) client.ShardRoute {
	route := client.ShardRoute{
		ID:         shard.ID(desc.ShardNumber(d)),
		Epoch:      shard.Epoch(d.ShardLeader.GetEpoch()),
		Generation: d.Generation,
	}
	for _, r := range d.Replicas {
		isVoter, _ := desc.Votes(r.Role)
		member := shard.Member{Replica: r.ReplicaId, Node: r.NodeId, Endpoint: endpoints[r.NodeId], Voter: isVoter}
		route.Copies = append(route.Copies, member)
	}
	isLeader := func(m shard.Member) bool { return m.Replica == d.ShardLeader.GetReplicaId() }
	if i := slices.IndexFunc(route.Copies, isLeader); i >= 0 {
		route.Leader = route.Copies[i]
	}
	return route
}
