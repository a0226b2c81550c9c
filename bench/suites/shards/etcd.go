package shards

import (
	"context"
	"encoding/json"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/suite"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/shard"
)

// etcdManager uses a controller in each process of the database, and three etcd servers, which no fault affects.
type etcdManager struct {
	db   *database
	etcd *clientv3.Client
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
	routes := newRouteTable(m.db.shards)
	for id := range shard.ID(m.db.shards) {
		routes.set(client.ShardRoute{ID: id, Copies: m.db.placement(id)})
	}
	claims := m.etcd.Watch(ctx, claimPrefix, clientv3.WithPrefix(), clientv3.WithRev(1), clientv3.WithFilterDelete())
	go func() {
		for resp := range claims {
			for _, event := range resp.Events {
				var c claim
				if json.Unmarshal(event.Kv.Value, &c) == nil {
					epoch := shard.Epoch(event.Kv.ModRevision)
					routes.Heal(client.ShardRoute{ID: c.Shard, Epoch: epoch, Leader: c.Leader})
				}
			}
		}
	}()
	_, err := m.etcd.Put(ctx, createdKey, "")
	return routes, err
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
