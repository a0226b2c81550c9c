package client

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/shard"
)

// routeUpdate returns the update for a shard on the given nodes, of which the first leads.
func routeUpdate(id uint32, epoch uint64, nodes ...uint64) *clusterpb.WatchRoutesResponse {
	r := &clusterpb.ShardRoute{Shard: id, Epoch: epoch, LeaderNodeId: nodes[0], LeaderEndpoint: "leader"}
	for _, n := range nodes {
		r.Copies = append(r.Copies, &clusterpb.RoutedCopy{ReplicaId: n, NodeId: n, Voter: true})
	}
	return &clusterpb.WatchRoutesResponse{Routes: []*clusterpb.ShardRoute{r}, Complete: true, Cursor: "7"}
}

func testMap(t testing.TB, shards uint32) *ShardMap {
	m := &ShardMap{waiters: map[shard.ID]chan struct{}{},
		table: &shardTable{
			group:     groupID{100, 1},
			entries:   make([]shardEntry, shards),
			endpoints: map[uint64]string{1: "a", 2: "b"},
		}}
	for id := range shards {
		m.update(routeUpdate(id, 5, 1, 2))
	}
	return m
}

func TestFindUsesFNV1a(t *testing.T) {
	// A test vector of FNV's specification.
	if got, want := testMap(t, 1000).Find("foobar").ID, shard.ID(0xbf9cf968%1000); got != want {
		t.Errorf("got shard %d, want %d", got, want)
	}
}

func TestHealedLeaderSurvivesOlderIndexEntry(t *testing.T) {
	m := testMap(t, 2)
	m.Heal(ShardRoute{ID: 1, Epoch: 7, Leader: shard.Member{Endpoint: "b"}})
	m.Heal(ShardRoute{ID: 1, Epoch: 6, Leader: shard.Member{Endpoint: "a"}})
	m.Heal(ShardRoute{ID: 9, Epoch: 8, Leader: shard.Member{Endpoint: "a"}})
	m.update(routeUpdate(1, 5, 1, 2, 3))
	if r := m.Route(1); r.Epoch != 7 || r.Leader.Node != 2 || len(r.Copies) != 3 {
		t.Errorf("got %+v, want n2 at epoch 7, and three copies", r)
	}
	if r := m.Route(0); r.Epoch != 5 || r.Leader.Node != 1 {
		t.Errorf("other shard: got %+v, want n1 at epoch 5", r)
	}
}

func TestReturnedRoutesNeverChange(t *testing.T) {
	m := testMap(t, 1)
	held := m.Route(0)
	m.table.setEndpoints(map[uint64]string{1: "a", 2: "c"})
	if before, after := held.Copies[1].Endpoint, m.Route(0).Copies[1].Endpoint; before != "b" || after != "c" {
		t.Errorf("got endpoint %q in the old route and %q in the new one, want b and c", before, after)
	}
}

func TestHealthyCopiesHaveCaughtUpOnNodeThatIsUp(t *testing.T) {
	m, u := testMap(t, 1), routeUpdate(0, 5, 1, 2, 3, 4)
	u.Routes[0].Copies[1].CatchingUp = true
	u.Nodes = []*clusterpb.RoutedNode{
		{NodeId: 1, Health: clusterpb.RoutedNodeHealth_ROUTED_NODE_HEALTH_UP},
		{NodeId: 2, Health: clusterpb.RoutedNodeHealth_ROUTED_NODE_HEALTH_UP},
		{NodeId: 3, Health: clusterpb.RoutedNodeHealth_ROUTED_NODE_HEALTH_STORAGE_DOWN},
	}
	m.update(u)
	if got := m.Healthy(m.Route(0)); len(got) != 1 || got[0].Node != 1 {
		t.Errorf("got %+v, want only the copy on n1", got)
	}
}

func TestIncompleteUpdateChangesNothing(t *testing.T) {
	for _, group := range []*clusterpb.RoutedGroup{nil, {KeyspaceId: 101, Shards: 3}} {
		m, part := testMap(t, 2), routeUpdate(1, 6, 2, 1)
		m.client = &Client{routes: newRoutes(1)}
		part.Group, part.Complete, part.Cursor = group, false, ""
		recv := func() (resp *clusterpb.WatchRoutesResponse, err error) {
			resp, part = part, nil
			if resp == nil {
				return nil, io.ErrUnexpectedEOF
			}
			return resp, nil
		}
		_, err := (&routeFollower{m: m}).receiveUpdate(recv, func() {})
		if r := m.Route(1); err == nil || r.Epoch != 5 || m.table.cursor != "7" {
			t.Errorf("got %+v at the cursor %q, and the error %v; want epoch 5 at 7", r, m.table.cursor, err)
		}
	}
}

func TestMapDoesNotReturnToSilentNode(t *testing.T) {
	first, second, third := startNode(t, succeed).addr, startNode(t, succeed).addr, startNode(t, succeed).addr
	c := newClient(t, first, second, third)
	f := &routeFollower{m: &ShardMap{client: c}, lastAddr: second, silent: []string{first, second}}
	for range 3 { // the client takes its endpoints in turn
		n, err := f.pickConn(testContext(t))
		if err != nil {
			t.Fatal(err)
		}
		if n.addr != third {
			t.Errorf("got the silent node %s, want %s", n.addr, third)
		}
		c.conns.release(n)
	}
}

func TestCachedMapNeedsNoCluster(t *testing.T) {
	path, saved := filepath.Join(t.TempDir(), "map"), testMap(t, 3)
	saved.update(routeUpdate(2, 6, 2, 1))
	if err := newShardCache("orders", saved.table).write(path); err != nil {
		t.Fatal(err)
	}
	c, err := New(Config{Endpoints: []string{"127.0.0.1:1"}})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(t.Context(), c.cfg.RequestTimeout)
	defer cancel()
	m, err := c.ShardMap(ctx, "orders", path)
	if err != nil || ctx.Err() != nil {
		t.Fatalf("got %v, %v; want a map before the timeout", err, ctx.Err())
	}
	m.Close()
	for id := range shard.ID(3) {
		if got, want := m.Route(id), saved.Route(id); !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v, want %+v", got, want)
		}
	}
	if readShardCache(path, "users") != nil {
		t.Error("accepted the cache of another group")
	}
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i < len(data); i += 7 {
		for _, damaged := range [][]byte{data[:i], slices.Concat(data[:i], []byte{data[i] ^ 1}, data[i+1:])} {
			if err := os.WriteFile(path, damaged, 0o600); err != nil || readShardCache(path, "orders") != nil {
				t.Fatalf("accepted a cache with damage at byte %d (error %v)", i, err)
			}
		}
	}
}

func BenchmarkShardMap(b *testing.B) {
	m, u := testMap(b, 100_000), routeUpdate(99_999, 6, 2, 1, 3)
	b.Run("find", func(b *testing.B) {
		for b.Loop() {
			m.Find("customer/4711")
		}
	})
	b.Run("update", func(b *testing.B) {
		for b.Loop() {
			m.update(u)
		}
	})
}
