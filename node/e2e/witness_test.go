package e2e

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/linearizability/virtual"
	"github.com/cairndb/cairn/meta/desc"
)

// The longest interruptions of writes that a shard with a witness may show.
const (
	afterCrash   = time.Second
	afterSilence = defaultFailoverAfter + time.Second
	unnoticed    = 200 * time.Millisecond
)

const databasePort = 7500

// witnessed is a cluster with the shard orders/0. Its copies db1, db2, … alternate between two sites, and its witness
// is a plain node in a third site. Clients reach all machines, whichever links between those are cut.
type witnessed struct {
	*sites
	copies  []*proc
	witness *proc
	kv      *shardkv.Client
	acked   []string // the keys of all acknowledged writes
	sockets string   // the directory of the agents' sockets; empty if the databases embed their nodes
}

func startWitnessed(t *testing.T, copies int, flags string) *witnessed {
	return (&witnessed{}).start(t, copies, flags)
}

// startWitnessedAgents is like startWitnessed, but each database is a separate process.
func startWitnessedAgents(t *testing.T, copies int, flags string) *witnessed {
	return (&witnessed{sockets: shortDir(t)}).start(t, copies, flags)
}

func (c *witnessed) start(t *testing.T, copies int, flags string) *witnessed {
	needMachines(t)
	c.sites = &sites{cluster: &cluster{t: t}, machines: machines{}}
	c.witness = c.addNode("w1", "c")
	for i := range copies {
		c.copies = append(c.copies, c.addNode(fmt.Sprint("db", i+1), []string{"a", "b"}[i%2]))
	}
	c.createGroup("witnesses=1 " + flags)
	c.heal()
	return c
}

// createGroup waits for all nodes, creates the group, and connects the client.
func (c *witnessed) createGroup(flags string) {
	c.waitReplicated(3)
	c.awaitOutput(fmt.Sprintf(`(?s)(active.*){%d}`, len(c.procs)), "node ls")
	c.wantOutput("exit 0", "policy set balance=off")
	c.wantOutput("exit 0",
		fmt.Sprintf("shard-group create orders --shards 1 replicas=%d --wait %s", len(c.copies), flags))
	c.connect()
}

// connect replaces the client by one with a new map.
func (c *witnessed) connect() {
	t := c.t
	routes, err := c.cairnClient(client.Config{}).ShardMap(t.Context(), "orders", "")
	mustDo(t, err)
	kv := shardkv.NewClient(routes)
	c.kv = kv
	t.Cleanup(func() { kv.Close(); routes.Close() })
}

func (c *witnessed) addNode(name, zone string) *proc {
	m := world.AddMachine(name, netip.AddrFrom4([4]byte{10, 0, 0, byte(len(c.procs) + 1)}))
	p := newProc(c.t, name, m.IP.String()+":7400", "--bootstrap-expect", "3")
	switch {
	case !strings.HasPrefix(name, "db"):
	case c.sockets != "":
		a, socket := newProc(c.t, name+"-agent", ""), filepath.Join(c.sockets, name)
		a.exe, a.env = shardKV(), []string{m.Env()}
		a.args = strings.Fields(fmt.Sprintf("serve --dir %s --socket %s --listen %s:%d",
			a.store, socket, m.IP, databasePort))
		a.start()
		c.agents = append(c.agents, a)
		p.args = append(p.args, "--agent",
			fmt.Sprintf("group=orders,socket=%s,endpoint=%s:%d", socket, m.IP, databasePort))
	default:
		p.exe, p.args = shardKV(), strings.Fields(fmt.Sprintf("serve --group orders --dir %s --cairn %s --listen %s:%d",
			p.store, p.addr, m.IP, databasePort))
	}
	p.args = append(p.args, "--insecure", "--name", name, "--locality", "zone="+zone,
		"--join", "10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400")
	c.procs, c.machines[p], p.env = append(c.procs, p), m, []string{m.Env()}
	p.start()
	return p
}

// endFaults repairs all links and disks, and starts the processes that have ended.
func (c *witnessed) endFaults() {
	for _, p := range c.procs {
		for _, other := range c.procs {
			link := c.machines[p].LinkTo(c.machines[other])
			link.Cut, link.Port.Cut, link.Port.Refuses = false, false, false
		}
		c.machines[p].StallDisk(false)
	}
	for _, p := range slices.Concat(c.procs, c.agents) {
		select {
		case <-p.done:
			p.start()
		default:
		}
	}
}

// heal ends all faults, waits until all copies are in sync, and makes db1 the leader.
func (c *witnessed) heal() {
	c.t.Helper()
	c.endFaults()
	<-time.After(5 * time.Second) // a copy that has lost its data is listed as in sync until it runs again
	c.awaitInSync(len(c.copies))
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	c.awaitInSync(len(c.copies))
}

func (c *witnessed) descriptor() (d *metapb.RangeDescriptor) {
	c.t.Helper()
	conn, err := grpc.NewClient(c.alive()[0].addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	mustDo(c.t, err)
	defer conn.Close()
	c.eventually(time.Minute, func() error {
		req := &clusterpb.ListShardsRequest{Group: "orders", Limit: 1}
		resp, err := clusterpb.NewClusterClient(conn).ListShards(c.t.Context(), req)
		if err == nil {
			d = resp.Shards[0].Descriptor_
		}
		return err
	})
	return d
}

func (c *witnessed) awaitInSync(n int) {
	c.t.Helper()
	c.eventually(2*time.Minute, func() error {
		if d := desc.Format(c.descriptor()); strings.Count(d, "in-sync") != n {
			return fmt.Errorf("got %s, want %d copies in sync", d, n)
		}
		return nil
	})
}

func (c *witnessed) cut(a, b []*proc) {
	for _, p := range a {
		for _, q := range b {
			c.machines[p].LinkTo(c.machines[q]).Cut, c.machines[q].LinkTo(c.machines[p]).Cut = true, true
		}
	}
}

// loseData restarts a node without the data of its database.
func (c *witnessed) loseData(p *proc) {
	p.kill()
	mustDo(c.t, os.RemoveAll(filepath.Join(p.store, "data")))
	p.start()
}

// put writes a new key, and reports whether the write was acknowledged in time.
func (c *witnessed) put(limit time.Duration) bool {
	ctx, cancel := context.WithTimeout(c.t.Context(), limit)
	defer cancel()
	key := fmt.Sprint("k", len(c.acked))
	if c.kv.Put(ctx, key, nil) != nil {
		return false
	}
	c.acked = append(c.acked, key)
	return true
}

// wantWrites checks whether the shard acknowledges a write within half a minute.
func (c *witnessed) wantWrites(when string, want bool) {
	c.t.Helper()
	got := false
	for end := time.Now().Add(30 * time.Second); !got && time.Now().Before(end); <-time.After(100 * time.Millisecond) {
		got = c.put(time.Second)
	}
	if got != want {
		c.t.Fatalf("%s: got an acknowledged write: %t, want %t: %s", when, got, want, desc.Format(c.descriptor()))
	}
}

func (c *witnessed) wantNoLoss() {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	result, err := c.kv.Do(ctx, 0, &kvpb.Txn{ReadFrom: []byte("k"), ReadTo: []byte("l")})
	mustDo(c.t, err)
	found := map[string]bool{}
	for _, item := range result.Items {
		found[string(item.Key)] = true
	}
	if at := slices.IndexFunc(c.acked, func(key string) bool { return !found[key] }); at >= 0 {
		c.t.Fatalf("the acknowledged write of %s is lost", c.acked[at])
	}
}

// survives injects a fault while a client writes. It checks the longest interruption, the number of copies that are in
// sync afterwards, and that no write is lost.
func (c *witnessed) survives(name string, limit time.Duration, inSync int, fault func()) {
	c.t.Helper()
	wantWithin(c.t, name, c.longestPause(fault), limit)
	c.awaitInSync(inSync)
	c.wantNoLoss()
	c.heal()
}

// longestPause injects a fault while a client writes, and returns the longest time between two acknowledgements.
func (c *witnessed) longestPause(fault func()) time.Duration {
	ctx, stop := context.WithCancel(c.t.Context())
	result := make(chan time.Duration)
	go func() {
		var longest time.Duration
		for last := time.Now(); ctx.Err() == nil; <-time.After(50 * time.Millisecond) {
			ok := c.put(200 * time.Millisecond)
			longest = max(longest, time.Since(last))
			if ok {
				last = time.Now()
			}
		}
		result <- longest
	}()
	<-time.After(6 * time.Second) // until the nodes ask for short leases
	fault()
	<-time.After(4 * time.Second)
	stop()
	return <-result
}

func TestWitnessedPairSurvivesEachFault(t *testing.T) {
	c := startWitnessed(t, 2, "")
	leader, standby, witness := c.copies[0], c.copies[1], c.witness
	cut := func(a, b *proc) func() { return func() { c.cut([]*proc{a}, []*proc{b}) } }
	c.survives("the standby crashes", afterCrash, 1, standby.kill)
	c.survives("the leader crashes", afterCrash, 1, leader.kill)
	c.survives("the witness crashes", unnoticed, 2, witness.kill)
	c.survives("the standby loses power", afterSilence, 1, c.machines[standby].LosePower)
	c.survives("the leader loses power", afterSilence, 1, c.machines[leader].LosePower)
	c.survives("the witness loses power", unnoticed, 2, c.machines[witness].LosePower)
	c.survives("the standby stops", unnoticed, 1, func() { standby.term() })
	c.survives("the leader stops", unnoticed, 1, func() { leader.term() })
	c.survives("the standby loses its data", afterCrash, 2, func() { c.loseData(standby) })
	c.survives("the leader loses its data", afterCrash, 2, func() { c.loseData(leader) })
	c.survives("cut between the copies", afterSilence, 1, cut(leader, standby))
	c.survives("cut between leader and witness", unnoticed, 2, cut(leader, witness))
	c.survives("cut between standby and witness", unnoticed, 2, cut(standby, witness))
	c.survives("cut of the database's port", afterCrash, 1, func() {
		c.machines[leader].LinkTo(c.machines[standby]).Port = virtual.PortRule{Number: databasePort, Cut: true}
	})
	c.wantOutput("the copy on db2 has left the in-sync set: it does not acknowledge", "events --all --shard orders/0")
}

func TestWitnessedSitesSurviveEachFault(t *testing.T) {
	c := startWitnessed(t, 4, "min_copies=2")
	a, b, third := []*proc{c.copies[0], c.copies[2]}, []*proc{c.copies[1], c.copies[3]}, []*proc{c.witness}
	for _, p := range c.copies {
		c.survives(p.name+" crashes", afterCrash, 3, p.kill)
	}
	for _, site := range [][]*proc{a, b} {
		c.survives("the site of "+site[0].name+" loses power", afterSilence, 2, func() {
			c.machines[site[0]].LosePower()
			c.machines[site[1]].LosePower()
		})
		c.survives("the site of "+site[0].name+" loses the witness", unnoticed, 4, func() { c.cut(site, third) })
	}
	c.survives("the witness loses power", unnoticed, 4, c.machines[c.witness].LosePower)
	c.survives("cut between the sites", afterSilence, 2, func() { c.cut(a, b) })
	c.survives("a site loses its data", afterSilence, 4, func() { c.loseData(a[0]); c.loseData(a[1]) })
}

// A leader whose own disk hangs must not blame the standby, which is the only copy that could take over.
func TestWitnessedPairSurvivesHungDisk(t *testing.T) {
	const limit = afterSilence + time.Second // a node falls silent only when it has noticed that its disk hangs
	c := startWitnessed(t, 2, "")
	for _, p := range slices.Repeat(c.copies, 3) {
		c.survives("the disk of "+p.name+" hangs", limit, 1, func() { c.machines[p].StallDisk(true) })
	}
}

func TestWitnessedSetOutlastsShortSilence(t *testing.T) {
	const silence = 1200 * time.Millisecond
	c := startWitnessed(t, 2, "")
	before := c.descriptor()
	for _, paused := range [][]*proc{c.copies[:1], c.copies[1:], {c.copies[1], c.witness}, c.procs} {
		c.survives("pause", silence+500*time.Millisecond, 2, func() { pauseFor(silence, paused...) })
	}
	if after := c.descriptor(); after.Generation != before.Generation {
		t.Errorf("got %s, want no change of %s", desc.Format(after), desc.Format(before))
	}
}

func TestWitnessedStaleCopyLeadsOnlyAfterRecover(t *testing.T) {
	c := startWitnessed(t, 2, "")
	leader, standby := c.copies[0], c.copies[1]
	leaveStaleCopy := func() {
		standby.kill()
		c.wantWrites("the leader alone", true)
		leader.kill()
		standby.start()
		c.wantWrites("a stale copy and the witness", false)
	}
	leaveStaleCopy()
	c.cut(c.copies[:1], c.copies[1:]) // the leadership can return only by way of the witness
	leader.start()
	c.wantWrites("the leader is back", true)
	c.wantNoLoss()
	c.heal()

	replicated := len(c.acked)
	leaveStaleCopy()
	c.loseData(leader)
	c.wantWrites("the only copy in sync is empty", false)
	c.awaitOutput("exit 0", "shard recover orders/0 --accept-data-loss")
	c.acked = c.acked[:replicated]
	c.wantWrites("after the recovery", true)
	c.awaitOutput("possible-loss", "events --all --shard orders/0")
	c.heal()
	c.wantNoLoss()
}

func TestWitnessedShardKeepsMinCopies(t *testing.T) {
	c := startWitnessed(t, 2, "min_copies=2")
	c.wantWrites("two copies", true)
	c.copies[0].kill()
	c.wantWrites("one copy", false)
	c.awaitOutput("exit 0", "policy set --keyspace orders min_copies=1")
	c.wantWrites("one copy and min_copies=1", true)
	c.heal()
	c.awaitOutput("exit 0", "policy set --keyspace orders min_copies=2")
	c.awaitOutput("min_copies is 2", "events --all --shard orders/0")
	c.copies[1].kill()
	c.wantWrites("one copy again", false)
	c.heal()
	c.wantNoLoss()
}

// The new leader's Lead waits for the dead copy during the whole repair.
func TestWitnessedShardReplacesCopyThatMinCopiesNeeds(t *testing.T) {
	c := startWitnessed(t, 2, "min_copies=2")
	c.wantWrites("two copies", true)
	c.addNode("db3", "a")
	c.awaitOutput(`(?s)(active.*){4}`, "node ls")
	c.copies[0].kill()
	c.wantWrites("one copy", false)
	<-time.After(5 * time.Minute) // until the node counts as dead
	c.wantWrites("after the repair", true)
	c.wantNoLoss()
}

// Neither new copy can get in sync before the other one has caught up too.
func TestWitnessedShardReplacesTwoCopiesThatMinCopiesNeeds(t *testing.T) {
	c := startWitnessed(t, 4, "min_copies=4")
	c.wantWrites("four copies", true)
	first, second := c.addNode("db5", "d"), c.addNode("db6", "e")
	<-time.After(time.Minute) // until the shard and Cairn's own ranges have spread over the new zones
	c.awaitOutput(`(?s)(db[56] +voter +in sync.*){2}`, "shard show orders/0")
	first.kill()
	second.kill()
	c.wantWrites("two copies", false)
	<-time.After(5 * time.Minute) // until the nodes count as dead
	c.wantWrites("after the repair", true)
	c.awaitInSync(4)
	c.wantNoLoss()
}

// The pause holds a move at the point at which the new copy is in sync, but does not vote yet.
func TestWitnessedLearnerInSyncTakesOver(t *testing.T) {
	c := startWitnessed(t, 2, "")
	leader, standby, learner := c.copies[0], c.copies[1], c.addNode("db3", "b")
	c.awaitOutput(`(?s)(active.*){4}`, "node ls")
	cutReplication := func(to *proc, cut bool) {
		c.machines[leader].LinkTo(c.machines[to]).Port = virtual.PortRule{Number: databasePort, Cut: cut}
	}
	cutReplication(learner, true)
	c.awaitOutput("exit 0", "shard move orders/0 --to db1,db3,w1")
	c.awaitOutput(`db3 +learner`, "shard show orders/0")
	c.wantOutput("exit 0", "shard pause orders/0")
	cutReplication(learner, false)
	c.awaitInSync(3)
	cutReplication(standby, true)
	c.wantWrites("without the standby", true)
	c.awaitInSync(2)
	leader.kill()
	c.awaitOutput("exit 0", "shard resume orders/0")
	c.wantWrites("only the learner is in sync", true)
	c.wantNoLoss()
}

func TestWitnessedShardShrinksWhileHibernatedOrPaused(t *testing.T) {
	c := startWitnessed(t, 2, "")
	c.wantOutput("exit 0", "shard pause orders/0")
	<-time.After(3 * time.Minute)
	c.machines[c.copies[1]].LosePower()
	<-time.After(afterSilence)
	if !c.put(unnoticed) {
		t.Error("the first write has waited for the dead standby")
	}
	c.copies[1].start()
	c.awaitInSync(2)
	c.copies[0].kill()
	c.wantWrites("paused, without its leader", false)
	c.awaitOutput("exit 0", "shard resume orders/0")
	c.wantWrites("resumed", true)
	c.wantNoLoss()
}

// Only the witness's disk knows that the standby is stale.
func TestWitnessedStaleCopyGetsNoVoteFromEmptyWitness(t *testing.T) {
	c := startWitnessed(t, 2, "")
	c.copies[1].kill()
	c.wantWrites("the leader alone", true)
	c.copies[0].kill()
	c.witness.kill()
	mustDo(t, os.RemoveAll(c.witness.store))
	c.copies[1].start()
	c.witness.start()
	c.wantWrites("a stale copy and an empty witness", false)
	c.copies[0].start()
	c.wantWrites("the leader is back", true)
	c.wantNoLoss()
}

func TestWitnessedShardNeverWaitsForObserver(t *testing.T) {
	c := startWitnessed(t, 2, "")
	observer := c.addNode("db3", "d")
	c.awaitOutput("exit 0", "policy set --keyspace orders observers=1 observer_constraints=+zone=d")
	c.awaitOutput(`db3 .*observer .*caught up`, "shard show orders/0")
	c.survives("the observer loses power, and the leader hands over", unnoticed, 2, func() {
		c.machines[observer].LosePower()
		c.awaitOutput("exit 0", "shard transfer orders/0 --to db2")
	})
}
