package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/bench/peer"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
)

const group = "bench"

// cairnManager runs a Cairn node in each process of the database.
type cairnManager struct {
	*suite
	binary string
	client *client.Client
}

func (o options) firstNodes() (addresses []string) {
	for i := range o.nodes {
		addresses = append(addresses, o.address(i))
	}
	return addresses
}

func (o options) runCairn(ctx context.Context, i int, db shard.Storage) error {
	node, err := cairn.Start(ctx, cairn.Config{
		Store: "cairn", Name: nodeName(i), Listen: o.address(i), Join: o.firstNodes(), Logger: slog.New(slog.NewTextHandler(os.Stderr, nil)),
		Shards: []cairn.ShardGroup{{Name: group, Endpoint: o.endpoint(i), Storage: db}},
	})
	if err != nil {
		return err
	}
	return <-node.Fatal()
}

func (m *cairnManager) start(ctx context.Context) (err error) {
	if m.client, err = client.New(client.Config{Endpoints: m.firstNodes(), RequestTimeout: pollTimeout}); err != nil {
		return err
	}
	if m.binary, err = build(ctx, "cairn", "../..", "./cmd/cairn"); err != nil {
		return err
	}
	if err := m.startNodes(); err != nil {
		return err
	}
	return poll(ctx, "all nodes to join", func() bool {
		list, err := m.command(ctx, "node", "ls")
		return err == nil && strings.Count(list, "active") >= m.nodes
	})
}

func (m *cairnManager) command(ctx context.Context, args ...string) (string, error) {
	output, err := exec.CommandContext(ctx, m.binary, append(args, "--host", m.address(0))...).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("cairn %s: %w\n%s", strings.Join(args, " "), err, output)
	}
	return string(output), nil
}

func (m *cairnManager) create(ctx context.Context) (shardkv.Routes, error) {
	if _, err := m.client.CreateShardGroup(ctx, group, client.ShardGroupOptions{Shards: uint32(m.shards)}); err != nil {
		return nil, err
	}
	routes, err := m.client.ShardMap(ctx, group, "")
	if err == nil {
		context.AfterFunc(ctx, routes.Close)
	}
	return routes, err
}

func (m *cairnManager) drain(ctx context.Context, node int, on bool) (err error) {
	if on {
		_, err = m.command(ctx, "node", "drain", nodeName(node), "--wait")
	} else {
		_, err = m.command(ctx, "node", "uncordon", nodeName(node))
	}
	return err
}

func (m *cairnManager) cost(ctx context.Context) (syncs float64, _ time.Duration, err error) {
	for i, p := range m.processes {
		if p != nil {
			n, _, e := peer.Cairn{Path: m.binary}.Syncs(ctx, peer.Layout{Client: [peer.Nodes]string{m.address(i)}}, 0)
			syncs, err = syncs+n, errors.Join(err, e)
		}
	}
	return syncs, 0, err
}

func (m *cairnManager) stop() error {
	if m.client == nil {
		return nil
	}
	return m.client.Close()
}

// join makes the shards that one node leads large, and those of another hot, so that equal counts alone leave bytes and load unequal. Then it adds a node.
func (m *cairnManager) join(ctx context.Context) error {
	large, hot := m.ledBy(0), m.ledBy(1)
	m.reportBalance("before", large, hot)
	value := make([]byte, min(m.skewBytes, 256<<10))
	for _, id := range large {
		for at := 0; at < m.skewBytes; at += len(value) {
			_, _ = rand.Read(value) // never fails
			if err := m.put(ctx, id, fmt.Sprint("large/", at), value); err != nil {
				return err
			}
		}
	}
	return m.underLoad(ctx, "join", hot, func() error {
		defer m.reportBalance("after", large, hot)
		node := len(m.processes)
		if err := m.startNode(node); err != nil {
			return err
		}
		return errors.Join(poll(ctx, "the new node to lead", func() bool { return len(m.ledBy(node)) > 0 }), m.settle(ctx))
	})
}

func (m *cairnManager) reportBalance(when string, large, hot []shard.ID) {
	n := len(m.processes)
	count, leaders, bytes, load := make([]float64, n), make([]float64, n), make([]float64, n), make([]float64, n)
	for i := range n {
		for _, id := range m.ledBy(i) {
			leaders[i]++
			load[i] += m.writesPerSecond(id, hot)
		}
		for id := range shard.ID(m.shards) {
			if slices.ContainsFunc(m.routes.Route(id).Copies, func(c shard.Member) bool { return c.Endpoint == m.endpoint(i) }) {
				if count[i]++; slices.Contains(large, id) {
					bytes[i] += float64(m.skewBytes) / (1 << 20)
				}
			}
		}
	}
	for i, byNode := range [][]float64{count, leaders, bytes, load} {
		var sum float64
		for _, v := range byNode {
			sum += v
		}
		name := []string{"copies", "leaders", "MiB", "writes/s led"}[i]
		m.report("join: "+name+" "+when, "%.0f, max/mean %.2f", byNode, slices.Max(byNode)*float64(n)/sum)
	}
}

// decommission removes a node, kills it as soon as the command returns, and opens its database to see what is left.
func (m *cairnManager) decommission(ctx context.Context) error {
	node := m.busiest()
	err := m.underLoad(ctx, "decommission", nil, func() error {
		_, err := m.command(ctx, "node", "decommission", nodeName(node), "--wait")
		m.kill(node)
		return err
	})
	if err != nil {
		return err
	}
	db, err := shardkv.Open(filepath.Join(m.dir, nodeName(node), "data"))
	if err != nil {
		return err
	}
	left, err := db.Status(ctx)
	m.report("decommission: copies left in its storage", "%d", len(left))
	return errors.Join(err, db.Close())
}
