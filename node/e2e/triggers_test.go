package e2e

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/linearizability/elastic"
	"github.com/cairndb/cairn/shard"
)

// createWithTriggers creates the partitioned group orders with a policy, and returns its map.
func (c *cluster) createWithTriggers(flags string, policy ...string) *client.ShardMap {
	c.t.Helper()
	c.wantOutput("exit 0", "shard-group create orders --wait "+flags)
	c.wantOutput("exit 0", "policy set --keyspace orders "+strings.Join(policy, " "))
	routes, err := c.cairnClient(client.Config{}).ShardMap(c.t.Context(), "orders", "" /* cache */)
	mustDo(c.t, err)
	c.t.Cleanup(func() { routes.Close() })
	return routes
}

func TestShardsFollowGrowthAndHotSpots(t *testing.T) {
	cfg := elastic.Config{
		Nodes:      5,
		Bytes:      16 << 20,
		ValueBytes: 16 << 10,
		GrowFor:    time.Minute,
		Rate:       200,
		Seed:       *seed,
		Logf:       t.Logf,
	}
	c := startDatabase(t, slices.Repeat([]string{"orders"}, cfg.Nodes)...)
	phases, err := elastic.Run(t.Context(), cfg, c.createWithTriggers("--partition key", cfg.Policy()...))
	mustDo(t, err)
	// A split at the end of the first phase may count as -1 merges there, and as one merge in the second. So add them
	// up.
	mergesSoFar := 0
	for _, p := range phases {
		mergesSoFar += p.Merges
		switch {
		case len(p.Errors) > 0:
			t.Errorf("%s: %d requests failed, want none; the first: %v", p.Name, len(p.Errors), p.Errors[0])
		case !p.Reached:
			t.Errorf("%s: gave up after %s", p.Name, p.Took)
		case p.Name == "settle" && (max(p.BytesSkew, p.LoadSkew) > 1.25 || p.Shards < 22 || p.Shards > 44):
			t.Errorf("got %+v, want 22 to 44 shards, and no node above 1.25 times the mean", p)
		case strings.HasPrefix(p.Name, "hot spot") && (p.Took > time.Minute || p.PeakLoadSkew < elastic.HotBound):
			t.Errorf("got %+v, want a hot node that is relieved within a minute", p)
		case strings.HasPrefix(p.Name, "hot spot") && p.Copies > p.Splits+p.Merges:
			t.Errorf("got %+v, want at most one new copy for each split or merge", p)
		case p.Name == "settle" && mergesSoFar > 0, p.Name == "merge" && p.Splits > 0:
			t.Errorf("got %+v, want no change in the opposite direction", p)
		}
	}
	c.wantOutput(`size \S+ is above split_size`, "events --kind shard-split")
	c.wantOutput(`load \d+/s is above split_load`, "events --kind shard-split")
	c.wantOutput(`below a quarter of split_size and split_load for 10s`, "events --kind shard-merged")
	c.awaitOutput("exit 0", "debug check")
}

// repeat calls a request 40 times a second until stop is called. A failed request fails the test.
func (c *cluster) repeat(request func(ctx context.Context, n int) error) (stop func()) {
	ctx, cancel := context.WithCancel(c.t.Context())
	var wg sync.WaitGroup
	wg.Go(func() {
		for n, tick := 0, time.Tick(25*time.Millisecond); ctx.Err() == nil; n++ {
			if err := request(ctx, n); err != nil && ctx.Err() == nil {
				c.t.Errorf("request %d: %v", n, err)
			}
			<-tick
		}
	})
	stop = func() { cancel(); wg.Wait() }
	c.t.Cleanup(stop)
	return stop
}

// awaitGroupMetric waits until a metric of shard groups has a sum over all nodes and labels.
func (c *cluster) awaitGroupMetric(name string, want float64) {
	c.t.Helper()
	c.eventually(time.Minute, func() error {
		got := 0.0
		for _, p := range c.alive() {
			for series, value := range metrics(c.t, p) {
				if strings.HasPrefix(series, "cairn_shard_group_"+name+"{") {
					got += value
				}
			}
		}
		if got != want {
			return fmt.Errorf("%s: got %v, want %v", name, got, want)
		}
		return nil
	})
}

// wantLastingShards waits for a number of shards, and fails if one of them splits or merges during the next 30 s.
func (c *cluster) wantLastingShards(group string, routes *client.ShardMap, want int) {
	c.t.Helper()
	ids := func() (all []shard.ID) {
		for _, r := range routes.All() {
			all = append(all, r.ID)
		}
		return all
	}
	var before []shard.ID
	c.eventually(2*time.Minute, func() error {
		before = ids()
		if len(before) != want {
			return fmt.Errorf("got the shards %v, want %d", before, want)
		}
		// The map keeps the source of a split until both results are published.
		for _, id := range before {
			if err := c.output("exit 0", fmt.Sprintf("shard show %s/%d", group, id)); err != nil {
				return err
			}
		}
		if now := ids(); !slices.Equal(now, before) {
			return fmt.Errorf("the shards are changing from %v to %v", before, now)
		}
		return nil
	})
	<-time.After(30 * time.Second)
	if after := ids(); !slices.Equal(before, after) {
		c.t.Fatalf("got the shards %v, want still %v", after, before)
	}
}

func TestHotKeyIsIsolatedAndReported(t *testing.T) {
	t.Parallel()
	c := startDatabase(t, "orders", "orders", "orders")
	routes := c.createWithTriggers("--partition key", "split_load=20", "merge_after=5s")
	db := shardkv.NewClient(routes)
	defer db.Close()
	stop := c.repeat(func(ctx context.Context, n int) error {
		_, _, err := db.Get(ctx, cmp.Or(map[int]string{0: "a", 10: "z"}[n%20], "hot"))
		return err
	})
	c.wantLastingShards("orders", routes, 3)
	const reason = `load 3\d/s is above split_load=20, but the shard has only the key "hot"`
	name := fmt.Sprint("orders/", routes.Find("hot").ID)
	c.awaitOutput(reason, "shard why "+name)
	c.wantOutput(name+" +"+reason, "events --kind hot-shard")
	c.wantOutput(name, "status")
	c.awaitGroupMetric("hot_shards", 1)
	c.awaitGroupMetric("automatic_splits_total", 2)

	stop()
	c.awaitGroupMetric("automatic_merges_total", 2)
	c.awaitGroupMetric("hot_shards", 0)
}

func TestAutomaticChangesRespectLagCapAndOperator(t *testing.T) {
	t.Parallel()
	c := startDatabase(t, "orders", "orders", "orders")
	routes := c.createWithTriggers("--partition hash --shards 2", "split_size=off", "merge_after=5s")
	db := shardkv.NewClient(routes)
	defer db.Close()
	for i := range 100 {
		mustDo(t, db.Put(t.Context(), fmt.Sprint(i), make([]byte, 1024)))
	}
	c.wantOutput("exit 0", "shard split orders/1 --wait")
	c.wantLastingShards("orders", routes, 3)
	c.awaitOutput("right neighbor: an operator has created the boundary", "shard why orders/0")

	// A majority would suffice for the protocol.
	c.procs[2].term()
	c.wantOutput("exit 0", "policy set --keyspace orders split_size=40KiB max_shards=3")
	c.awaitOutput(`above split_size=40KiB, but .*the copy on \S+ has not caught up`, "shard why orders/0")
	c.procs[2].start()
	c.awaitOutput("the group has reached max_shards=3", "shard why orders/0")
	c.awaitGroupMetric("split_overdue_shards", 1)
	c.wantOutput("exit 0", "policy set --keyspace orders max_shards=default merge=off")
	c.awaitGroupMetric("automatic_splits_total", 1)

	c.wantOutput("exit 0", "policy set --keyspace orders split_size=default")
	c.wantOutput(`(?s)split_size +512MiB +no.*merge +off +yes`, "policy show --keyspace orders")
	c.wantLastingShards("orders", routes, 4)
	c.wantOutput("exit 0", "policy set --keyspace orders merge=on")
	c.wantLastingShards("orders", routes, 3)
}

func TestOwnersSplitAndMergeByLoad(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "keys")
	setLoad := func(keys string) { mustDo(t, os.WriteFile(file, []byte(keys), 0o600)) }
	s := newService(t, 3, 3, 1, "--every 250ms --keys "+file)
	s.start(s.procs...)
	s.wantOutput("exit 0", "policy set --keyspace jobs split_load=600 merge_after=5s")
	routes, err := s.cairnClient(client.Config{}).ShardMap(t.Context(), "jobs", "" /* cache */)
	mustDo(t, err)
	defer routes.Close()

	var keys strings.Builder
	for i := range 400 {
		fmt.Fprintln(&keys, i)
	}
	setLoad(keys.String()) // 1600 per second
	s.wantLastingShards("jobs", routes, 4)
	s.awaitOutput(`(?s)(app\d +\S+ +4 +[12] .*){3}`, "shard-group show jobs")

	// An owner can only halve its span, which it could repeat 64 times for one key.
	setLoad(strings.Repeat("hot ", 400))
	s.awaitOutput("the last 3 splits have not spread it", "events --kind hot-shard")
	s.wantLastingShards("jobs", routes, 3)
	s.awaitGroupMetric("automatic_splits_total", 6)
	setLoad("")
	s.wantLastingShards("jobs", routes, 1)
}

// A node starts one split a second. Shards that cannot split must not use up all those turns.
func TestBlockedShardsLetOthersSplit(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	for _, key := range []string{"x", "y", "z"} {
		c.must("shard split " + c.shardOf(key) + " --wait --key " + key)
	}
	for i, key := range []string{"a", "x", "y", "z"} {
		for n := range 50 + 10*i {
			mustDo(t, c.kv.Put(t.Context(), fmt.Sprint(key, "/", n), make([]byte, 1024)))
		}
		c.awaitOutput("exit 0", "shard transfer "+c.shardOf(key)+" --to db1")
		if key != "a" {
			c.must("shard pause " + c.shardOf(key))
		}
	}
	<-time.After(10 * time.Second) // until the leader has measured all shards
	c.must("policy set --keyspace orders split_size=40KiB")
	c.awaitGroupMetric("automatic_splits_total", 1)
}

// The alert for shards without a leader compares these two metrics.
func TestMetricsCountShardsAfterCuts(t *testing.T) {
	c := startPartitioned(t, 3, "--partition hash --shards 2")
	for i, command := range []string{"split orders/1", "merge orders/0", "merge orders/4"} {
		c.must("shard " + command + " --wait")
		c.awaitGroupMetric("shards", float64(3-i))
		c.awaitGroupMetric("leaders", float64(3-i))
	}
}
