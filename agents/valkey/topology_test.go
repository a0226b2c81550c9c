package valkey

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/shard"
)

func TestSlotOfFollowsSpecification(t *testing.T) {
	for key, want := range map[string]int{
		"123456789":            0x31C3, // the check value of CRC-16/XMODEM
		"{123456789}.follower": 0x31C3,
		"foo{123456789}{bar}":  0x31C3,
		"foo{}{bar}":           8363,
		"foo{{bar}}zap":        slotOf("{bar"),
		"":                     0,
	} {
		if got := slotOf(key); got != want {
			t.Errorf("%q: got slot %d, want %d", key, got, want)
		}
	}
}

func TestEachSlotHasOneShard(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		shards := rapid.IntRange(1, maxShards).Draw(t, "shards")
		slot := rapid.IntRange(0, slotCount-1).Draw(t, "slot")
		for id := range shard.ID(shards) {
			r := slotsOf(id, shards)
			if got, want := r.first <= slot && slot <= r.last, slot*shards/slotCount == int(id); got != want {
				t.Fatalf("shard %d has the slots %s", id, r)
			}
		}
	})
}

// routeOn returns a route with a healthy copy on each of the nodes, of which the first leads.
func routeOn(id shard.ID, e shard.Epoch, nodes ...uint64) shard.Route {
	r := shard.Route{ID: id, Epoch: e, Leader: nodes[0]}
	for _, node := range nodes {
		r.Copies = append(r.Copies, shard.RouteCopy{Member: memberOn(node), Healthy: true})
	}
	return r
}

func memberOn(node uint64) shard.Member {
	return shard.Member{Replica: node, Node: node, Endpoint: fmt.Sprintf("db%d:6379", node), Voter: true}
}

func TestTopologyPrefersLaterEpochAndHealthyReplicas(t *testing.T) {
	routes := shard.Routes{GroupID: 7, Shards: 4, Routes: []shard.Route{
		routeOn(0, 5, 1, 2, 3), routeOn(1, 5, 1, 2, 3), routeOn(2, 5, 2, 1, 3),
	}}
	routes.Routes[0].Copies[0].Healthy = false
	routes.Routes[2].Copies[2].Healthy = false
	local := map[shard.ID]shard.Copy{
		0: {GroupID: 7, Epoch: 6, Leader: memberOn(3)}, // the index is behind
		1: {GroupID: 7, Epoch: 4, Leader: memberOn(3)}, // this machine is
		2: {GroupID: 6, Epoch: 9, Leader: memberOn(3)}, // of a group that was dropped
	}
	topo := newTopology(routes, local, true /* usesTLS */)
	var ids []string
	for _, s := range topo.shards {
		for _, server := range s.servers {
			ids = append(ids, serverID(7, server.address), "@"+server.address)
		}
	}
	hideIDs := strings.NewReplacer(ids...).Replace

	const nodes = `@db3:6379 db3:6379@0 master - 0 0 6 connected 0-4095
@db1:6379 db1:6379@0 slave,fail @db3:6379 0 0 6 disconnected
@db2:6379 db2:6379@0 slave @db3:6379 0 0 6 connected
@db1:6380 db1:6380@0 master - 0 0 5 connected 4096-8191
@db2:6380 db2:6380@0 slave @db1:6380 0 0 5 connected
@db3:6380 db3:6380@0 slave @db1:6380 0 0 5 connected
@db2:6381 db2:6381@0 master - 0 0 5 connected 8192-12287
@db1:6381 db1:6381@0 slave @db2:6381 0 0 5 connected
@db3:6381 db3:6381@0 slave,fail @db2:6381 0 0 5 disconnected
`
	if got := hideIDs(topo.nodesReply()); got != nodes {
		t.Errorf("CLUSTER NODES: got\n%swant\n%s", got, nodes)
	}
	const slots = "[[0 4095 [db3 6379 @db3:6379 []] [db2 6379 @db2:6379 []]] " +
		"[4096 8191 [db1 6380 @db1:6380 []] [db2 6380 @db2:6380 []] [db3 6380 @db3:6380 []]] " +
		"[8192 12287 [db2 6381 @db2:6381 []] [db1 6381 @db1:6381 []]]]"
	if got := hideIDs(fmt.Sprint(topo.slotsReply())); got != slots {
		t.Errorf("CLUSTER SLOTS: got %s, want %s", got, slots)
	}
	if got := fmt.Sprint(topo.shardsReply()); strings.Count(got, "tls-port") != 7 {
		t.Errorf("CLUSTER SHARDS: got %s, want seven servers with a tls-port", got)
	}
	if got := topo.infoReply(); !strings.HasPrefix(got, "cluster_state:fail\r\ncluster_slots_assigned:12288\r") {
		t.Errorf("CLUSTER INFO: got %q, want a failure, because shard 3 has no route", got)
	}
}

func TestMapIsRecentWithContactOrLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newSlotMap("" /* path */)
		want := func(when string, isRecent bool) {
			t.Helper()
			if _, got := m.answerCluster([]string{"SLOTS"}).([]any); got != isRecent {
				t.Errorf("%s: got %v, want recent = %t", when, m.answerCluster([]string{"slots"}), isRecent)
			}
		}
		want("before the first routes", false)
		routes := shard.Routes{GroupID: 7, Shards: 1, Routes: []shard.Route{routeOn(0, 5, 1)}}
		m.SetRoutes(routes)
		want("with routes", true)
		time.Sleep(mapLife)
		want("while the node is silent", false)
		routes.Stale = true
		m.SetRoutes(routes)
		want("while the node is cut off", false)
		m.learn(shard.Copy{GroupID: 7, Epoch: 5, Leader: memberOn(1), HasLease: func() bool { return true }})
		want("while only the index is down", true)
	})
}

func TestMapFileReturnsAfterDeletion(t *testing.T) {
	file := mapFile{path: filepath.Join(t.TempDir(), "map")}
	defer file.close()
	topo := newTopology(shard.Routes{Shards: 1, Routes: []shard.Route{routeOn(0, 5, 1)}}, nil, false /* usesTLS */)
	for range 2 {
		if err := file.update(topo, true /* isRecent */); err != nil {
			t.Fatal(err)
		}
		if err := os.Remove(file.path); err != nil {
			t.Fatal(err)
		}
	}
}

func TestEachServerMayTakeAllFreeMemory(t *testing.T) {
	const mib, capacity = 1 << 20, 1000 << 20 // 800 MiB remain beside the forks
	var b memoryBudget
	for _, step := range []struct {
		what                string
		shard               shard.ID
		used, present, want uint64
	}{
		{"the first server", 0, 100, 0, 800},
		{"a second server", 1, 300, 0, 700},
		{"the first one again", 0, 100, 800, 500},
		{"a small change", 1, 320, 700, 700},
		{"a limit that is a little off", 0, 100, 500, 500},
		{"a replica that exceeds the budget", 1, 750, 700, 700},
		{"its neighbour, which then refuses writes", 0, 100, 500, 50},
	} {
		if got := b.limit(step.shard, step.used*mib, step.present*mib, capacity); got != step.want*mib {
			t.Errorf("%s: got %d MiB, want %d", step.what, got/mib, step.want)
		}
	}
	b.forget(1)
	if got := b.limit(0, 100*mib, 50*mib, capacity); got != 800*mib {
		t.Errorf("after a drop: got %d MiB, want 800", got/mib)
	}
}

func TestMemoryIsParsedLikeValkeyConf(t *testing.T) {
	for text, want := range map[string]int64{
		"8gb": 8 << 30, "8GB": 8 << 30, "8 GiB": 8 << 30, "1500mb": 1500 << 20, "2g": 2e9,
		"8": 0, "0gb": 0, "-1gb": 0, "1.5gb": 0, "gb": 0, "8tons": 0,
	} {
		if got, err := (&Config{Memory: text}).statedMemory(); got != want || (err != nil) != (want == 0) {
			t.Errorf("%q: got %d, %v, want %d", text, got, err, want)
		}
	}
}

// The document arrives first, but its trial server may time out on a busy machine.
func TestFirstLeaderWaitsForSettingCluster(t *testing.T) {
	d := &driver{machine: &machine{}}
	d.machine.settings.Store(merge(nil, "", Document{}))
	d.machine.wantsCluster.Store(true)
	if err := d.leadSlots(t.Context(), shard.Copy{}); err != errClusterNotInForce {
		t.Errorf("got %v, want %v", err, errClusterNotInForce)
	}
}
