package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/cairndb/cairn/bench/peer"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
)

// etcdManager runs three etcd servers, which no fault affects, and a controller in each process of the database. It is also the clients' routing map.
type etcdManager struct {
	*suite
	cluster *peer.Cluster
	client  *clientv3.Client

	mu      sync.Mutex
	byShard []client.ShardRoute
}

func dialEtcd(endpoints string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{Endpoints: strings.Split(endpoints, ","), Logger: zap.NewNop()})
}

func (m *etcdManager) start(ctx context.Context) error {
	binary, err := build(ctx, "etcd", "../etcd", "go.etcd.io/etcd/server/v3")
	if err != nil {
		return err
	}
	// With the default election timeout, etcd grants no lease below 2 s.
	if m.cluster, err = peer.Start(ctx, "etcd", peer.Etcd{Path: binary, Extra: []string{"--election-timeout=600"}}, filepath.Join(m.dir, "servers")); err != nil {
		return err
	}
	m.etcd = strings.Join(m.cluster.Endpoints, ",")
	if m.client, err = dialEtcd(m.etcd); err != nil {
		return err
	}
	if err := m.startNodes(); err != nil {
		return err
	}
	return poll(ctx, "all nodes to register", func() bool {
		resp, err := m.client.Get(ctx, nodeKeys, clientv3.WithPrefix())
		return err == nil && len(resp.Kvs) == m.nodes
	})
}

func (m *etcdManager) create(ctx context.Context) (shardkv.Routes, error) {
	for id := range shard.ID(m.shards) {
		m.byShard = append(m.byShard, client.ShardRoute{ID: id, Copies: m.members(id)})
	}
	go func() {
		for resp := range m.client.Watch(ctx, leaderKeys, clientv3.WithPrefix(), clientv3.WithRev(1), clientv3.WithFilterDelete()) {
			for _, e := range resp.Events {
				if c := (claim{}); json.Unmarshal(e.Kv.Value, &c) == nil {
					m.Heal(client.ShardRoute{ID: c.Shard, Epoch: shard.Epoch(e.Kv.ModRevision), Leader: c.Leader})
				}
			}
		}
	}()
	_, err := m.client.Put(ctx, createdKey, "")
	return m, err
}

// Len implements shardkv.Routes.
func (m *etcdManager) Len() int { return m.shards }

// Route implements shardkv.Routes.
func (m *etcdManager) Route(id shard.ID) client.ShardRoute {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.byShard[id]
}

// Heal implements shardkv.Routes.
func (m *etcdManager) Heal(r client.ShardRoute) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if old := &m.byShard[r.ID]; r.Epoch > old.Epoch {
		old.Epoch, old.Leader = r.Epoch, r.Leader
	}
}

func (m *etcdManager) drain(ctx context.Context, node int, on bool) (err error) {
	if key := fmt.Sprint(drainKeys, node); on {
		_, err = m.client.Put(ctx, key, "")
	} else {
		_, err = m.client.Delete(ctx, key)
	}
	return err
}

func (m *etcdManager) cost(ctx context.Context) (float64, time.Duration, error) {
	syncs, _, err1 := m.cluster.Syncs(ctx)
	usage, err2 := m.cluster.Usage()
	return syncs, usage.CPU, errors.Join(err1, err2)
}

func (m *etcdManager) stop() (err error) {
	if m.client != nil {
		err = m.client.Close()
	}
	if m.cluster != nil {
		err = errors.Join(err, m.cluster.Stop())
	}
	return err
}
