package client

import (
	"context"
	"encoding/binary"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/shard"
)

// indexUpdate returns the update for a shard on the given nodes, of which the first leads.
func indexUpdate(t testing.TB, id uint32, epoch uint64, nodes ...uint64) Update {
	d := &metapb.RangeDescriptor{
		Start:       binary.BigEndian.AppendUint32(nil, id),
		ShardLeader: &metapb.ShardLeader{Epoch: epoch, ReplicaId: nodes[0], Endpoint: "leader"},
	}
	for _, n := range nodes {
		d.Replicas = append(d.Replicas, &metapb.Replica{ReplicaId: n, NodeId: n})
	}
	value, err := proto.Marshal(d)
	if err != nil {
		t.Fatal(err)
	}
	return Update{Revision: 7, Events: []Event{{KeyValue: KeyValue{Value: value}}}}
}

func testMap(t testing.TB, shards uint32) *ShardMap {
	m := &ShardMap{waiters: map[shard.ID]chan struct{}{},
		table: &shardTable{
			group:     groupID{100, 1},
			entries:   make([]shardEntry, shards),
			endpoints: map[uint64]string{1: "a", 2: "b"},
		}}
	for id := range shards {
		m.update(indexUpdate(t, id, 5, 1, 2))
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
	m.update(indexUpdate(t, 1, 5, 1, 2, 3))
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

func TestCachedMapNeedsNoCluster(t *testing.T) {
	path, saved := filepath.Join(t.TempDir(), "map"), testMap(t, 3)
	saved.update(indexUpdate(t, 2, 6, 2, 1))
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
	m, u := testMap(b, 100_000), indexUpdate(b, 99_999, 6, 2, 1, 3)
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
