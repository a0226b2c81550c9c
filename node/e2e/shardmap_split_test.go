package e2e

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
)

// routedGroup is a cluster with the group orders, which has some keys and a client with a current map.
type routedGroup struct {
	*cluster
	cairn  *client.Client
	routes *client.ShardMap
	kv     *shardkv.Client
	keys   []string // sorted
}

func startRoutedGroup(t *testing.T, nodes int, o client.ShardGroupOptions, valueBytes int) *routedGroup {
	g := &routedGroup{cluster: startDatabase(t, slices.Repeat([]string{"orders"}, nodes)...)}
	g.wantOutput("exit 0", "policy set balance=off")
	g.cairn = g.cairnClient(client.Config{})
	_, err := g.cairn.CreateShardGroup(t.Context(), "orders", o)
	mustDo(t, err)
	g.routes = g.shardMap(g.cairn, "orders", "")
	g.kv = shardkv.NewClient(g.routes)
	t.Cleanup(g.kv.Close)
	for i := range 101 {
		g.keys = append(g.keys, fmt.Sprintf("k%03d", i))
		mustDo(t, g.kv.Put(t.Context(), g.keys[i], make([]byte, valueBytes)))
	}
	return g
}

// change runs "cairn shard VERB" for the shard of a routing key, and waits until the map has the given number of
// shards.
func (g *routedGroup) change(verb, routingKey, flags string, shards int) {
	g.t.Helper()
	old := g.routes.At(routingKey).ID
	g.awaitOutput("exit 0", fmt.Sprintf("shard %s orders/%d --wait %s", verb, old, flags))
	g.eventually(time.Minute, func() error {
		if g.routes.Len() != shards || g.routes.Route(old).Epoch != 0 {
			return fmt.Errorf("got the routes %+v, want %d without shard %d", g.routes.All(), shards, old)
		}
		return nil
	})
}

// checkScan checks that a scan yields each key once. It calls between after each key.
func (g *routedGroup) checkScan(kv *shardkv.Client, between func(seen int)) {
	g.t.Helper()
	var got []string
	for item, err := range kv.Scan(g.t.Context(), "", "") {
		mustDo(g.t, err)
		got = append(got, string(item.Key))
		between(len(got))
	}
	if g.routes.Partition() != shard.ByKey {
		slices.Sort(got)
	}
	if !slices.Equal(got, g.keys) {
		g.t.Fatalf("scan: got %q, want %q", got, g.keys)
	}
}

func TestMapRecoversFromHundredSplits(t *testing.T) {
	g := startRoutedGroup(t, 6, client.ShardGroupOptions{Shards: 1, Partition: shard.ByKey}, 1)
	cache := filepath.Join(t.TempDir(), "map")
	unwatched := g.shardMap(g.cairn, "orders", cache)
	_, err := unwatched.AwaitKey(t.Context(), "", 0)
	mustDo(t, err)
	unwatched.Close() // from now on, it learns only from refusals
	for i := range 100 {
		key := g.keys[1+i*37%100]
		g.change("split", key, "--key "+key, i+2)
	}

	// Two shards leave all nodes that the old map has for them.
	var others []string
	for _, p := range g.procs {
		onNode := func(c shard.Member) bool { return slices.Contains(p.args, c.Endpoint) }
		if !slices.ContainsFunc(unwatched.Find("").Copies, onNode) {
			others = append(others, p.name)
		}
	}
	for _, key := range []string{g.keys[0], g.keys[50]} {
		g.awaitOutput("exit 0",
			fmt.Sprintf("shard move orders/%d --to %s --wait", g.routes.Find(key).ID, strings.Join(others, ",")))
	}

	cached := g.shardMap(g.cairn, "orders", cache)
	for name, m := range map[string]*client.ShardMap{"without a watch": unwatched, "from the cache": cached} {
		kv, slowest := shardkv.NewClient(m), time.Duration(0)
		defer kv.Close()
		for _, key := range g.keys {
			start := time.Now()
			mustDo(t, kv.Put(t.Context(), key, []byte(name)))
			slowest = max(slowest, time.Since(start))
			if value, _, err := g.kv.Get(t.Context(), key); err != nil || string(value) != name {
				t.Fatalf("key %s: got %q, %v; want %q", key, value, err, name)
			}
		}
		g.checkScan(kv, func(int) {})
		t.Logf("%s: the slowest write took %s", name, slowest)
		if m.Len() != len(g.keys) {
			t.Errorf("%s: got %d shards in the map, want %d", name, m.Len(), len(g.keys))
		}
	}
}

func TestScanOfKeysDuringCuts(t *testing.T)   { testScanDuringCuts(t, shard.ByKey) }
func TestScanOfHashesDuringCuts(t *testing.T) { testScanDuringCuts(t, shard.ByHash) }

// testScanDuringCuts splits and merges shards between the pages of scans, while another client writes.
func testScanDuringCuts(t *testing.T, partition shard.Partition) {
	const valueBytes = 20 << 10 // a page has 13 keys
	g := startRoutedGroup(t, 3, client.ShardGroupOptions{Shards: 1, Partition: partition}, valueBytes)
	writing, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	wg.Go(func() {
		var slowest time.Duration
		for i, tick := 0, time.Tick(10*time.Millisecond); writing.Err() == nil; i++ {
			<-tick
			start := time.Now()
			if err := g.kv.Put(t.Context(), g.keys[i*37%len(g.keys)], make([]byte, valueBytes)); err != nil {
				t.Errorf("write during cuts: %v", err)
			}
			slowest = max(slowest, time.Since(start))
		}
		t.Logf("the slowest write took %s", slowest)
	})
	g.checkScan(g.kv, func(seen int) {
		if seen%20 == 1 && seen < 80 {
			g.change("split", strings.Repeat("\xff", 8), "", g.routes.Len()+1)
		}
	})
	g.checkScan(g.kv, func(seen int) {
		if seen%20 == 1 && seen > 1 && g.routes.Len() > 1 {
			g.change("merge", "", "", g.routes.Len()-1)
		}
	})
}

// The same client scans a modulo group, and then follows the group when it is created again with a partition.
func TestMapFollowsChangeOfPartition(t *testing.T) {
	g := startRoutedGroup(t, 3, client.ShardGroupOptions{Shards: 3}, 20<<10)
	g.checkScan(g.kv, func(int) {})
	for _, o := range []client.ShardGroupOptions{{Shards: 4, Partition: shard.ByHash}, {Shards: 2}} {
		g.awaitOutput("exit 0", "shard-group drop orders --yes-delete-all-of orders")
		_, err := g.cairn.CreateShardGroup(t.Context(), "orders", o)
		mustDo(t, err)
		g.eventually(time.Minute, func() error {
			if g.routes.Partition() != o.Partition || g.routes.Len() != int(o.Shards) {
				return fmt.Errorf("got the routes %+v, want those of %+v", g.routes.All(), o)
			}
			return nil
		})
		awaitLeaders(t, g.routes, 0)
		g.keys = g.keys[:len(g.keys)/2]
		for _, key := range g.keys {
			mustDo(t, g.kv.Put(t.Context(), key, nil))
		}
		g.checkScan(g.kv, func(int) {})
	}
}
