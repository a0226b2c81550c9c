package shards

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/suite"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/freeport"
)

// partitioned is a group of the sample database that is partitioned by key.
type partitioned struct {
	nodes    []string // addresses of the Cairn nodes
	routes   *client.ShardMap
	cleanups []func()
}

// startPartitioned starts size processes, and creates a group with one shard. Call stop even after an error.
func startPartitioned(ctx context.Context, env *suite.Env, size int, policy ...string) (g partitioned, _ error) {
	database, errDatabase := suite.Build(ctx, "shardkv")
	command, errCommand := suite.Build(ctx, suite.Cairn)
	addresses, err := freeport.Reserve(2 * size)
	if err := errors.Join(err, errDatabase, errCommand); err != nil {
		return g, err
	}
	g.nodes = addresses[:size]
	for i, address := range g.nodes {
		dir := filepath.Join(env.Dir, fmt.Sprint("db", i+1))
		cmd := exec.Command(database, "serve", "--name", filepath.Base(dir), "--dir", dir, "--group", shardGroup,
			"--cairn", address, "--join", strings.Join(g.nodes, ","), "--listen", addresses[size+i])
		p, err := cluster.StartProcess(cmd, dir+".log")
		if err != nil {
			return g, err
		}
		g.cleanups = append(g.cleanups, p.Kill)
	}
	for _, args := range [][]string{
		{"shard-group", "create", shardGroup, "--partition", "key", "--wait"},
		append([]string{"policy", "set", "--keyspace", shardGroup}, policy...),
	} {
		if err := load.Poll(ctx, time.Second, time.Minute, func(ctx context.Context) error {
			return cluster.Run(ctx, command, append(args, "--host", g.nodes[0])...)
		}); err != nil {
			return g, err
		}
	}
	cl, err := client.New(client.Config{Endpoints: g.nodes})
	if err != nil {
		return g, err
	}
	g.cleanups = append(g.cleanups, func() { _ = cl.Close() })
	g.routes, err = cl.ShardMap(ctx, shardGroup, "" /* cache */)
	if err != nil {
		return g, err
	}
	g.cleanups = append(g.cleanups, g.routes.Close)
	return g, nil
}

func (g partitioned) stop() {
	for _, cleanup := range slices.Backward(g.cleanups) {
		cleanup()
	}
}
