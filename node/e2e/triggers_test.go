package e2e

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/linearizability/elastic"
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

// This is the benchmark shard-growth with less data and load.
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
	for _, p := range phases {
		switch {
		case len(p.Errors) > 0:
			t.Errorf("%s: %d requests failed, want none; the first: %v", p.Name, len(p.Errors), p.Errors[0])
		case !p.Reached:
			t.Errorf("%s: gave up after %s", p.Name, p.Took)
		case p.Name == "settle" && (max(p.BytesSkew, p.LoadSkew) > 1.25 || p.Shards < 22 || p.Shards > 44):
			t.Errorf("got %+v, want 22 to 44 shards, and no node above 1.25 times the mean", p)
		case strings.HasPrefix(p.Name, "hot spot") && (p.Took > time.Minute || p.PeakLoadSkew < elastic.HotBound):
			t.Errorf("got %+v, want a hot node that is relieved within a minute", p)
		case p.Name == "settle" && p.Merges > 0, p.Name == "merge" && p.Splits > 0:
			t.Errorf("got %+v, want no change in the opposite direction", p)
		}
	}
	c.wantOutput(`size \S+ is above split_size`, "events --kind shard-split")
	c.wantOutput(`load \d+/s is above split_load`, "events --kind shard-split")
	c.wantOutput(`below a quarter of split_size and split_load for 10s`, "events --kind shard-merged")
	c.awaitOutput("exit 0", "debug check")
}
