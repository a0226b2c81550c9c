package shards

import (
	"context"
	"encoding/json"
	"fmt"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/suite"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/shard"
)

// etcdManager uses a controller in each process of the database, and three etcd servers, which no fault affects. It is
// also the routing map of the clients.
type etcdManager struct {
	db   *database
	etcd *clientv3.Client

	mu     sync.Mutex
	routes []client.ShardRoute // by shard
}

func (m *etcdManager) start(ctx context.Context) error {
	// With the default election timeout, etcd grants no lease below 2 s.
	servers, err := m.db.Start(ctx, suite.Etcd, cluster.Config{Flags: []string{"--election-timeout=600"}})
	if err != nil {
		return err
	}
	m.etcd = servers.Clients[0]
	m.db.etcdServers, m.db.EtcdEndpoints = servers, servers.Endpoints()
	if err := m.db.startNodes(); err != nil {
		return err
	}
	return await(ctx, "all nodes to register", func() bool {
		resp, err := m.etcd.Get(ctx, nodePrefix, clientv3.WithPrefix())
		return err == nil && len(resp.Kvs) == m.db.InitialNodes
	})
}

func (m *etcdManager) createShards(ctx context.Context) (client.Routes, error) {
	for id := range shard.ID(m.db.shards) {
		m.routes = append(m.routes, client.ShardRoute{ID: id, Copies: m.db.placement(id)})
	}
	claims := m.etcd.Watch(ctx, claimPrefix, clientv3.WithPrefix(), clientv3.WithRev(1), clientv3.WithFilterDelete())
	go func() {
		for resp := range claims {
			for _, event := range resp.Events {
				var c claim
				if json.Unmarshal(event.Kv.Value, &c) == nil {
					m.Heal(client.ShardRoute{ID: c.Shard, Epoch: shard.Epoch(event.Kv.ModRevision), Leader: c.Leader})
				}
			}
		}
	}()
	_, err := m.etcd.Put(ctx, createdKey, "")
	return m, err
}

func (m *etcdManager) drain(ctx context.Context, node int) error {
	_, err := m.etcd.Put(ctx, fmt.Sprint(drainPrefix, node), "")
	return err
}

func (m *etcdManager) uncordon(ctx context.Context, node int) error {
	_, err := m.etcd.Delete(ctx, fmt.Sprint(drainPrefix, node))
	return err
}

func (m *etcdManager) logSyncs(context.Context) (float64, error) { return m.db.etcdServers.Syncs() }

// Len implements client.Routes.
func (m *etcdManager) Len() int { return m.db.shards }

// Partition implements client.Routes.
func (m *etcdManager) Partition() shard.Partition { return shard.Modulo }

// At implements client.Routes.
func (m *etcdManager) At(key string) client.ShardRoute { return m.Route(client.ShardOf(key, m.Len())) }

// Endpoints implements client.Routes. The copies never move, so no request has to search other nodes.
func (m *etcdManager) Endpoints() []string { return nil }

// Route implements client.Routes.
func (m *etcdManager) Route(id shard.ID) client.ShardRoute {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.routes[id]
}

// Heal implements client.Routes.
func (m *etcdManager) Heal(update client.ShardRoute) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if route := &m.routes[update.ID]; update.Epoch > route.Epoch {
		route.Epoch, route.Leader = update.Epoch, update.Leader
	}
}
