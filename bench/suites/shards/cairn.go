package shards

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
)

const shardGroup = "bench"

// cairnManager uses the Cairn nodes that are embedded in the processes of the database.
type cairnManager struct {
	db     *database
	binary string
}

func (m *cairnManager) start(ctx context.Context) (err error) {
	if m.db.subject == suite.LastRelease {
		m.db.executable, err = suite.BuildLastRelease(ctx, "bench")
		if err == nil {
			m.binary, err = suite.BuildLastRelease(ctx, suite.Cairn)
		}
	} else {
		m.binary, err = suite.Build(ctx, suite.Cairn)
	}
	if err != nil {
		return err
	}
	if err := m.db.startNodes(); err != nil {
		return err
	}
	return await(ctx, "all nodes to join", func() bool {
		list, err := cluster.Output(ctx, m.binary, "node", "ls", "--host", m.db.ManagerAddresses[0])
		return err == nil && strings.Count(string(list), "active") >= m.db.InitialNodes
	})
}

func (m *cairnManager) cli(ctx context.Context, args ...string) error {
	return cluster.Run(ctx, m.binary, append(args, "--host", m.db.ManagerAddresses[0])...)
}

func (m *cairnManager) createShards(ctx context.Context) (client.Routes, error) {
	endpoints := m.db.ManagerAddresses[:m.db.InitialNodes]
	if m.db.subject == suite.LastRelease {
		if err := m.cli(ctx, "shard-group", "create", shardGroup, "--shards", strconv.Itoa(m.db.shards)); err != nil {
			return nil, err
		}
		return followIndex(ctx, endpoints[0], m.db.shards)
	}
	c, err := client.New(client.Config{Endpoints: endpoints, RequestTimeout: waitTimeout})
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { _ = c.Close() })
	_, err = c.CreateShardGroup(ctx, shardGroup, client.ShardGroupOptions{Shards: uint32(m.db.shards)})
	if err != nil {
		return nil, err
	}
	routes, err := c.ShardMap(ctx, shardGroup, "")
	if err == nil {
		context.AfterFunc(ctx, routes.Close)
	}
	return routes, err
}

func (m *cairnManager) drain(ctx context.Context, node int) error {
	return m.cli(ctx, "node", "drain", nodeName(node), "--wait")
}

func (m *cairnManager) uncordon(ctx context.Context, node int) error {
	return m.cli(ctx, "node", "uncordon", nodeName(node))
}

func (m *cairnManager) logSyncs(ctx context.Context) (total float64, _ error) {
	for node := range m.db.processes {
		var metrics struct{ Syncs float64 }
		output, err := cluster.Output(ctx, m.binary,
			"debug", "metrics", "-ojson", "--host", m.db.ManagerAddresses[node])
		if err := cmp.Or(err, json.Unmarshal(output, &metrics)); err != nil {
			return 0, err
		}
		total += metrics.Syncs
	}
	return total, nil
}

// join adds a node. Before that, it makes the shards of one leader large and those of a second leader hot, so that
// equal numbers of copies are not enough to balance bytes and load.
func (m *cairnManager) join(ctx context.Context, out *report.Block) error {
	db := m.db
	large, hot := db.ledBy(0), db.ledBy(1)
	sizes := make([]int, db.shards)
	for _, id := range large {
		sizes[id] = db.shardBytes
	}
	if err := db.fill(ctx, sizes); err != nil {
		return err
	}
	return db.underLoad(ctx, hot, out, func() error {
		newNode := db.InitialNodes
		if err := db.startNode(newNode); err != nil {
			return err
		}
		defer db.recordBalance(large, hot, out)
		err := await(ctx, "the new node to lead", func() bool { return len(db.ledBy(newNode)) > 0 })
		return errors.Join(err, db.settle(ctx))
	})
}

func (db *database) recordBalance(large, hot []shard.ID, out *report.Block) {
	// The maps are indexed by the address of a node.
	allCopies, largeCopies := map[string]float64{}, map[string]float64{}
	leaders, writes := map[string]float64{}, map[string]float64{}
	for id := range shard.ID(db.shards) {
		route := db.routes.Route(id)
		leaders[route.Leader.Endpoint]++
		writes[route.Leader.Endpoint] += db.writeRate(id, hot)
		for _, member := range route.Copies {
			allCopies[member.Endpoint]++
			if slices.Contains(large, id) {
				largeCopies[member.Endpoint]++
			}
		}
	}
	record := func(name string, byNode map[string]float64) {
		var sum, largest float64
		for _, value := range byNode {
			sum, largest = sum+value, max(largest, value)
		}
		out.Add(name+" per node, max / mean", largest*float64(len(db.processes))/sum)
	}
	record("copies", allCopies)
	record("bytes", largeCopies)
	record("leaders", leaders)
	record("load", writes)
}

// decommission removes a node, kills it as soon as the command returns, and counts the copies left in its storage.
func (m *cairnManager) decommission(ctx context.Context, out *report.Block) error {
	node := m.db.busiest()
	err := m.db.underLoad(ctx, nil, out, func() error {
		defer m.db.kill(node)
		return m.cli(ctx, "node", "decommission", nodeName(node), "--wait", "--yes")
	})
	if err != nil {
		return err
	}
	storage, err := shardkv.Open(filepath.Join(m.db.dir, nodeName(node), "data"))
	if err != nil {
		return err
	}
	remaining, err := storage.Status(ctx)
	out.Count("copies left on the node", len(remaining))
	return errors.Join(err, storage.Close())
}
