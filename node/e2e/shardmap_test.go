package e2e

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"path/filepath"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/shard"
)

// bench/README.md has the command for the full size.
var (
	mapShards   = flag.Int("map-shards", 100, "TestShardMapFailover: shards of the large group")
	mapLeaders  = flag.Int("map-leaders", 50, "TestShardMapFailover: leaders on the node that is killed")
	mapWatchers = flag.Int("map-watchers", 8, "TestShardMapFailover: clients")
)

// mapPatience suffices for each step at full size.
const mapPatience = 8 * time.Minute

func (c *cluster) shardMap(cl *client.Client, group, cache string) *client.ShardMap {
	c.t.Helper()
	m, err := cl.ShardMap(c.t.Context(), group, cache)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(m.Close)
	return m
}

// awaitLeaders waits until all shards have a leader, and none on the given node.
func awaitLeaders(t *testing.T, m *client.ShardMap, except uint64) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), mapPatience)
	defer cancel()
	for id := range shard.ID(m.Len()) {
		for r := m.Route(id); r.Epoch == 0 || r.Leader.Node == except; r = m.Route(id) {
			if _, err := m.Await(ctx, id, r.Epoch); err != nil {
				t.Fatalf("route %+v: %v", r, err)
			}
		}
	}
}

func TestOldShardMapCatchesUp(t *testing.T) {
	c := startDatabase(t, "orders", "orders", "orders")
	cl, cache := c.cairnClient(client.Config{}), filepath.Join(t.TempDir(), "map")
	if _, err := cl.ShardMap(t.Context(), "orders", cache); !errors.Is(err, client.ErrNoShardGroup) {
		t.Fatalf("before the creation: got %v, want ErrNoShardGroup", err)
	}
	c.wantOutput("exit 0", "shard-group create orders --shards 6")
	live, old := c.shardMap(cl, "orders", ""), c.shardMap(cl, "orders", cache)
	awaitLeaders(t, old, 0)
	old.Close()

	leader := old.Route(0).Leader
	p := c.procs[slices.IndexFunc(c.procs, func(p *proc) bool { return slices.Contains(p.args, leader.Endpoint) })]
	p.kill()
	awaitLeaders(t, live, leader.Node)
	old = c.shardMap(cl, "orders", cache)
	awaitLeaders(t, old, leader.Node)
	old.Close()

	endpoint := freeAddrs(t, 1)[0]
	p.args[len(p.args)-1] = endpoint
	p.start()
	await := func(m *client.ShardMap, shards int) {
		t.Helper()
		c.eventually(time.Minute, func() error {
			if r := m.Find("key"); m.Len() != shards ||
				!slices.ContainsFunc(r.Copies, func(c shard.Member) bool { return c.Endpoint == endpoint }) {
				return fmt.Errorf("got %d shards and %+v, want %d and a copy at %s", m.Len(), r, shards, endpoint)
			}
			return nil
		})
		awaitLeaders(t, m, 0)
	}
	await(live, 6)

	c.awaitOutput("exit 0", "shard-group drop orders --yes-delete-all-of orders")
	c.eventually(time.Minute, func() error {
		if r := live.Find("key"); r.Epoch != 0 {
			return fmt.Errorf("after the drop: got %+v, want no leader", r)
		}
		return nil
	})
	c.awaitOutput("exit 0", "shard-group create orders --shards 4")
	await(live, 4)
	await(c.shardMap(cl, "orders", cache), 4)
}

// countingStream counts the responses that have routes.
type countingStream struct {
	grpc.ClientStream
	messages *atomic.Int64
}

func (s countingStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if resp, ok := m.(*clusterpb.WatchRoutesResponse); ok && len(resp.Routes) > 0 {
		s.messages.Add(1)
	}
	return err
}

// TestShardMapFailover measures how the leaders that replace those of a dead node reach many clients. Each client has
// its own connections, and the maps of two groups: `orders` with three copies, which fails over, and `large` with one
// copy, so that it fits on one machine.
func TestShardMapFailover(t *testing.T) {
	c, dir := startDatabase(t, "orders", "orders", "orders", "large"), t.TempDir()
	c.wantOutput("exit 0", "policy set balance=off")
	c.wantOutput("exit 0", "shard-group create large --shards 1 replicas=1")
	c.awaitOutput("(?s)large/0: .*exit 3", "node safe-to-stop db4")
	c.awaitOutput("db1 has no storage agent for large", "shard move large/0 --to db1")
	c.awaitOutput("exit 0", "shard-group drop large --yes-delete-all-of large")
	c.createAndCache(dir, "large", *mapShards, 1)
	c.createAndCache(dir, "orders", 3**mapLeaders, 3)

	var messages atomic.Int64
	count := grpc.WithChainStreamInterceptor(
		func(
			ctx context.Context,
			d *grpc.StreamDesc,
			cc *grpc.ClientConn,
			method string,
			open grpc.Streamer,
			opts ...grpc.CallOption,
		) (grpc.ClientStream, error) {
			s, err := open(ctx, d, cc, method, opts...)
			return countingStream{s, &messages}, err
		})
	var maps []*client.ShardMap
	began := time.Now()
	for i := range *mapWatchers {
		cl := c.cairnClient(client.Config{
			Endpoints:   []string{c.procs[i%len(c.procs)].addr},
			DialOptions: []grpc.DialOption{count},
		})
		c.shardMap(cl, "large", filepath.Join(dir, "large"))
		maps = append(maps, c.shardMap(cl, "orders", filepath.Join(dir, "orders")))
	}
	took := time.Since(began)
	var mem runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&mem)
	t.Logf("%d clients started from the cache: %s and %d KiB each",
		len(maps), took/time.Duration(len(maps)), mem.HeapAlloc>>10/uint64(len(maps)))

	first := maps[0].Route(0) // a change that reaches all clients shows that their watches are running
	to := first.Copies[slices.IndexFunc(first.Copies, func(c shard.Member) bool { return c.Node != first.Leader.Node })]
	c.awaitOutput("exit 0", fmt.Sprint("shard transfer orders/0 --to ", to.Node))
	ctx, cancel := context.WithTimeout(t.Context(), mapPatience)
	defer cancel()
	for _, m := range maps {
		if _, err := m.Await(ctx, 0, first.Epoch); err != nil {
			t.Fatal(err)
		}
	}

	victim, led := maps[0].Route(0).Leader, 0
	for id := range shard.ID(maps[0].Len()) {
		if maps[0].Route(id).Leader.Node == victim.Node {
			led++
		}
	}
	messages.Store(0)
	began = time.Now()
	c.procs[slices.IndexFunc(c.procs, func(p *proc) bool { return slices.Contains(p.args, victim.Endpoint) })].kill()
	for _, m := range maps {
		awaitLeaders(t, m, victim.Node)
	}
	t.Logf("killed a node with %d leaders: all clients knew all successors after %s, from %.1f messages each",
		led, time.Since(began), float64(messages.Load())/float64(len(maps)))
}

// createAndCache creates a group, and saves its map in dir once all shards have a leader.
func (c *cluster) createAndCache(dir, group string, shards, copies int) {
	began, cl := time.Now(), c.cairnClient(client.Config{})
	if _, err := run(mapPatience, "shard-group", "create", group, "--shards", fmt.Sprint(shards),
		fmt.Sprint("replicas=", copies), "--host", c.procs[0].addr); err != nil {
		c.t.Fatal(err)
	}
	created := time.Since(began)
	m := c.shardMap(cl, group, filepath.Join(dir, group))
	awaitLeaders(c.t, m, 0)
	m.Close()
	led := time.Since(began)
	c.shardMap(cl, group, "").Close()
	c.t.Logf("%d shards, %d copies: created after %s, led after %s; loading the map without a cache takes %s",
		shards, copies, created, led, time.Since(began)-led)
}
