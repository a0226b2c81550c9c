package e2e

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/shard"
)

// promisedMapDelay is how long after an election a shard map may still name the former leader.
const promisedMapDelay = time.Second

// silences are the ways in which a node can fail without closing its connections.
var silences = []struct {
	name string
	set  func(c *sites, p *proc, silent bool)
}{
	{"unplugged", func(c *sites, p *proc, silent bool) {
		c.machines.cut(p, silent)
		c.machines[p].LinkTo(world.Home()).Cut, world.Home().LinkTo(c.machines[p]).Cut = silent, silent
	}},
	{"paused", func(c *sites, p *proc, silent bool) {
		signals := map[bool]syscall.Signal{true: syscall.SIGSTOP, false: syscall.SIGCONT}
		mustDo(c.t, p.cmd.Process.Signal(signals[silent]))
	}},
	{"cut off from its peers", func(c *sites, p *proc, silent bool) { c.machines.cut(p, silent) }},
	{"on a stalled disk", func(c *sites, p *proc, silent bool) { c.machines[p].StallDisk(silent) }},
}

func TestShardMapsFollowFailoverOfIndexLeader(t *testing.T) { testMapsFollowFailover(t, 3) }

// Two of seven nodes have no replica of the index, so they learn of its new leader only by asking.
func TestShardMapsFollowFailoverOfIndexLeaderInLargerCluster(t *testing.T) {
	testMapsFollowFailover(t, 7)
}

// testMapsFollowFailover silences a node that leads both the index and some shards. Each node is the only endpoint of
// one client.
func testMapsFollowFailover(t *testing.T, nodes int) {
	needMachines(t)
	c := startSites(t, nodes, 21, false /* agents */)
	for _, silence := range silences {
		c.awaitOutput("exit 0", "status --wait")
		c.wantOutput("exit 0", "policy set balance=off")
		victim := c.leadIndexAndShard()
		var maps []*client.ShardMap
		for _, p := range c.procs {
			cl, err := client.New(client.Config{Endpoints: []string{p.addr}})
			mustDo(t, err)
			t.Cleanup(func() { _ = cl.Close() })
			maps = append(maps, c.shardMap(cl, "orders", ""))
		}
		<-time.After(5 * time.Second) // lets the cluster become idle
		led := slices.DeleteFunc(maps[0].All(), func(r client.ShardRoute) bool {
			return r.Leader.Endpoint != c.machines[victim].IP.String()+":7500"
		})
		if len(led) == 0 {
			t.Fatalf("%s leads no shard", victim.name)
		}
		silence.set(c, victim, true)
		learnedAt := awaitSuccessors(t, maps, led)
		silence.set(c, victim, false)
		var delay time.Duration
		for _, r := range led {
			delay = max(delay, learnedAt[r.ID].Sub(c.electedAt(r.ID, r.Epoch)))
		}
		t.Logf("%s: the last map knew each of %d successors %s after its election", silence.name, len(led), delay)
		if delay > promisedMapDelay {
			t.Errorf("%s: got a delay of %s, want at most %s", silence.name, delay, promisedMapDelay)
		}
		for _, m := range maps {
			m.Close()
		}
	}
}

// Such a client is like one behind a proxy.
func TestShardMapFollowsWithoutReachingVoterOfIndex(t *testing.T) {
	needMachines(t)
	c := startSites(t, 7, 1, false /* agents */)
	c.awaitOutput("exit 0", "status --wait")
	c.wantOutput("exit 0", "policy set balance=off")
	st, err := c.status(c.procs[0])
	mustDo(t, err)
	for _, r := range st.Ranges {
		for _, replica := range r.Replicas {
			isVoter := func(n statusNode) bool { return r.ID == uint64(base.RangeMeta) && n.ID == replica.Node }
			st.Nodes = slices.DeleteFunc(st.Nodes, isVoter)
		}
	}
	leader := c.shardMap(c.cairnClient(client.Config{}), "orders", "").Route(0).Leader
	st.Nodes = slices.DeleteFunc(st.Nodes, func(n statusNode) bool { return n.ID == leader.Node })
	endpoint := st.Nodes[0].Address
	for p, m := range c.machines {
		world.Home().LinkTo(m).Cut = p.addr != endpoint
	}
	cl, err := client.New(client.Config{Endpoints: []string{endpoint}})
	mustDo(t, err)
	defer cl.Close()
	m := c.shardMap(cl, "orders", "")
	<-time.After(time.Minute) // the client gives up on the voters
	before := m.Route(0)
	for p, machine := range c.machines {
		if leader.Endpoint == machine.IP.String()+":7500" {
			p.term() // hands the shard over
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), promisedMapDelay)
	defer cancel()
	_, err = m.Await(ctx, 0, before.Epoch)
	mustDo(t, err)
}

// leadIndexAndShard returns a node that it has made the leader of the index and of a shard.
func (c *sites) leadIndexAndShard() (leader *proc) {
	c.eventually(time.Minute, func() (err error) {
		for _, leader = range c.procs {
			err = c.output("exit 0", fmt.Sprintf("range transfer --range %s --to %s", base.RangeMeta, leader.name))
			if err == nil && c.output("exit 0", "shard transfer orders/0 --to "+leader.name) == nil {
				return nil
			}
		}
		return fmt.Errorf("no node can lead both the index and orders/0: %v", err)
	})
	return leader
}

// awaitSuccessors returns, by shard, when the last of the maps had a newer route than the given one.
func awaitSuccessors(t *testing.T, maps []*client.ShardMap, old []client.ShardRoute) map[shard.ID]time.Time {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var mu sync.Mutex
	var wg sync.WaitGroup
	learnedAt := map[shard.ID]time.Time{}
	for _, r := range old {
		wg.Go(func() {
			for _, m := range maps {
				if _, err := m.Await(ctx, r.ID, r.Epoch); err != nil {
					t.Errorf("shard %d: %v", r.ID, err)
				}
			}
			mu.Lock()
			defer mu.Unlock()
			learnedAt[r.ID] = time.Now()
		})
	}
	wg.Wait()
	return learnedAt
}

// electedAt returns when a shard got its first leader after an epoch.
func (c *sites) electedAt(id shard.ID, after shard.Epoch) (at time.Time) {
	conn, err := grpc.NewClient(c.procs[len(c.procs)-1].addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	mustDo(c.t, err)
	defer conn.Close()
	c.eventually(time.Minute, func() error {
		resp, err := clusterpb.NewClusterClient(conn).ListEvents(c.t.Context(), &clusterpb.ListEventsRequest{})
		for _, e := range resp.GetEvents() {
			if e.Kind == clusterpb.Kind_KIND_LEADER_CHANGED && e.GetShard() == uint32(id) && e.Epoch > uint64(after) {
				at = time.UnixMicro(e.UnixMicros)
				return nil
			}
		}
		return fmt.Errorf("shard %d has no event of a leader after epoch %d: %v", id, after, err)
	})
	return at
}
