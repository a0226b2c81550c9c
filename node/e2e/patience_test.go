package e2e

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/linearizability/virtual"
	"github.com/cairndb/cairn/shard"
)

const defaultFailoverAfter = 1500 * time.Millisecond

// sites is a cluster of the sample database in three zones, with the group orders.
type sites struct {
	*cluster
	machines machines // empty with real processes, which share the loopback interface
	agents   []*proc  // the databases, if they have their own processes
}

func startSites(t *testing.T, nodes, shards int, agents bool) *sites {
	t.Helper()
	if out, err := buildShardKV(); err != nil {
		t.Fatalf("build shardkv: %v\n%s", err, out)
	}
	c, addrs, sockets := &sites{cluster: &cluster{t: t}, machines: machines{}}, freeAddrs(t, 2*nodes), shortDir(t)
	for i := range nodes {
		p := newProc(t, fmt.Sprint("db", i+1), addrs[i])
		c.procs = append(c.procs, p)
		if world != nil {
			m := world.AddMachine(p.name, netip.AddrFrom4([4]byte{10, 0, 0, byte(i + 1)}))
			if nodes > 3 {
				m.CPUs = 2 // many unequal machines would balance their leaders for minutes
			}
			c.machines[p], p.env = m, []string{m.Env()}
			p.addr, addrs[nodes+i] = m.IP.String()+":7400", m.IP.String()+":7500"
		}
	}
	for i, p := range c.procs {
		node := fmt.Sprintf(" --insecure --name %s --locality zone=z%d --join %s",
			p.name, i%3, strings.Join(c.endpoints()[:3], ","))
		database := fmt.Sprintf("serve --group orders --dir %s --listen %s", p.store, addrs[nodes+i])
		p.exe, p.args = shardKV(), strings.Fields(database+" --cairn "+p.addr+node)
		if agents {
			a, socket := newProc(t, p.name+"-agent", ""), filepath.Join(sockets, p.name)
			a.exe, a.env, a.args = shardKV(), p.env, strings.Fields(database+" --socket "+socket)
			a.start()
			c.agents, p.exe = append(c.agents, a), binary
			p.args = strings.Fields(fmt.Sprintf("start --store %s/cairn --listen %s --bootstrap-expect 3 "+
				"--agent group=orders,socket=%s,endpoint=%s%s", p.store, p.addr, socket, addrs[nodes+i], node))
		}
		p.start()
	}
	c.eventually(5*time.Minute, func() error {
		<-time.After(time.Second) // each poll is expensive in a large cluster
		return c.output(fmt.Sprintf(`(?s)(active.*){%d}`, nodes), "node ls")
	})
	c.wantOutput("exit 0", fmt.Sprintf("shard-group create orders --shards %d --wait", shards))
	return c
}

func needMachines(t *testing.T) {
	if world == nil {
		t.Skip("needs simulated machines: run TestInVirtualTime/" + t.Name())
	}
}

// setRoundTrip sets the round trip between one node and all others.
func (all machines) setRoundTrip(p *proc, d time.Duration) {
	for other, m := range all {
		if other != p {
			m.LinkTo(all[p]).Delay, all[p].LinkTo(m).Delay = d/2, d/2
		}
	}
}

// leaders returns the number of ranges and shards that a node leads, and the sum of the terms of all.
func (c *sites) leaders(p *proc) (led int, terms uint64) {
	c.t.Helper()
	for _, r := range c.ranges() {
		terms += r.term
		if r.leader == p.addr {
			led++
		}
	}
	return led, terms
}

type ledRange struct {
	leader string // address
	term   uint64
}

// ranges waits until all ranges and shards have leaders, and returns them.
func (c *sites) ranges() (out []ledRange) {
	c.t.Helper()
	conn, err := grpc.NewClient(c.alive()[0].addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	mustDo(c.t, err)
	defer conn.Close()
	c.eventually(time.Minute, func() error {
		st, err := clusterpb.NewClusterClient(conn).Status(c.t.Context(), &clusterpb.StatusRequest{Ranges: true})
		addresses := map[uint64]string{}
		for _, n := range st.GetNodes() {
			addresses[n.Node.NodeId] = n.Node.Address
		}
		out = nil
		for _, r := range st.GetRanges() {
			out = append(out, ledRange{addresses[r.LeaderNode], r.Term})
			if r.LeaderNode == 0 {
				err = fmt.Errorf("r%d has no leader", r.Descriptor_.GetRangeId())
			}
		}
		return err
	})
	return out
}

func pauseFor(d time.Duration, procs ...*proc) {
	for _, p := range procs {
		mustDo(p.t, p.cmd.Process.Signal(syscall.SIGSTOP))
	}
	<-time.After(d)
	for _, p := range procs {
		mustDo(p.t, p.cmd.Process.Signal(syscall.SIGCONT))
	}
}

// outage is what the writers of one kind have seen.
type outage struct {
	longest time.Duration // between two successes of one writer
	err     error         // the first error
}

// whileWriting runs a fault beside a writer for each shard, and one for the default keyspace. They reach Cairn at the
// given node, and give up each attempt after the timeout.
func (c *sites) whileWriting(at *proc, timeout time.Duration, fault func()) (ranges, shards outage) {
	gateway := &cluster{t: c.t, procs: []*proc{at}}
	routes, err := gateway.cairnClient(client.Config{}).ShardMap(c.t.Context(), "orders", "")
	mustDo(c.t, err)
	defer routes.Close()
	kv, etcd := shardkv.NewClient(routes), c.client(at.addr)
	defer kv.Close()
	var mu sync.Mutex
	var writers sync.WaitGroup
	var stop atomic.Bool
	write := func(o *outage, once func(context.Context) error) {
		for last := time.Now(); !stop.Load(); <-time.After(20 * time.Millisecond) {
			ctx, cancel := context.WithTimeout(c.t.Context(), timeout)
			err := once(ctx)
			cancel()
			mu.Lock()
			o.longest, o.err = max(o.longest, time.Since(last)), cmp.Or(o.err, err)
			mu.Unlock()
			if err == nil {
				last = time.Now()
			}
		}
	}
	writers.Go(func() {
		write(&ranges, func(ctx context.Context) error { _, err := etcd.Put(ctx, "k", ""); return err })
	})
	for id := range shard.ID(routes.Len()) {
		txn := &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte("k")}}}
		writers.Go(func() {
			write(&shards, func(ctx context.Context) error { _, err := kv.Do(ctx, id, txn); return err })
		})
	}
	<-time.After(6 * time.Second) // until the nodes ask for short leases
	fault()
	<-time.After(4 * time.Second)
	stop.Store(true)
	writers.Wait()
	return ranges, shards
}

// wantWithin logs a time. In virtual time, where it does not depend on this machine, it also checks it.
func wantWithin(t *testing.T, what string, got, limit time.Duration) {
	t.Helper()
	t.Logf("%s: %s", what, got.Round(time.Millisecond))
	if world != nil && got > limit {
		t.Errorf("%s: got %s, want at most %s", what, got, limit)
	}
}

// stopBalancing returns the leader of the default keyspace, which then also leads orders/0, and the other nodes.
func (c *sites) stopBalancing() (leader *proc, others []*proc) {
	c.wantOutput("exit 0", "policy set balance=off")
	<-time.After(3 * time.Second) // for transfers that were decided before
	leader = c.leader()
	c.awaitOutput("exit 0", "shard transfer orders/0 --to "+leader.name)
	return leader, slices.DeleteFunc(slices.Clone(c.procs), func(p *proc) bool { return p == leader })
}

func TestShortSilenceOnlyDelaysWrites(t *testing.T) {
	const silence = 1200 * time.Millisecond
	c := startSites(t, 3, 3, true)
	leader, others := c.stopBalancing()
	agent := c.agents[slices.Index(c.procs, leader)]
	faults := map[string]func(){
		"the leader's node pauses":    func() { pauseFor(silence, leader) },
		"the leader's agent pauses":   func() { pauseFor(silence, agent) },
		"the leader's machine pauses": func() { pauseFor(silence, leader, agent) },
		"both other nodes pause":      func() { pauseFor(silence, others...) },
		"all nodes pause":             func() { pauseFor(silence, c.procs...) },
	}
	if m := c.machines[leader]; m != nil {
		faults["the leader's disk stalls"] = func() { m.StallDisk(true); <-time.After(silence); m.StallDisk(false) }
	}
	for i, name := range slices.Sorted(maps.Keys(faults)) {
		<-time.After(10 * time.Second) // otherwise the node would count as slow
		_, before := c.leaders(leader)
		ranges, shards := c.whileWriting(c.procs[i%3], 10*time.Second, faults[name])
		if _, after := c.leaders(leader); after != before || ranges.err != nil || shards.err != nil {
			t.Errorf("%s: got %d elections and the errors %v and %v, want none",
				name, after-before, ranges.err, shards.err)
		}
		wantWithin(t, name, max(ranges.longest, shards.longest), silence+500*time.Millisecond)
	}
}

// The site may count as slow after a while, and hand over Cairn's own ranges. Its shards stay, because they are few.
func TestStallingSiteCausesNoFailover(t *testing.T) {
	c := startSites(t, 3, 3, false)
	leader, others := c.stopBalancing()
	before := c.cairn("events", "--all", "--shard", "orders/0")
	ranges, shards := c.whileWriting(others[0], 10*time.Second, func() {
		for d := 300 * time.Millisecond; d <= time.Second; d += 70 * time.Millisecond {
			pauseFor(d, leader)
			<-time.After(5*time.Second - d)
		}
	})
	mustDo(t, errors.Join(ranges.err, shards.err))
	wantWithin(t, "longest wait", max(ranges.longest, shards.longest), 1500*time.Millisecond)
	if n := metrics(t, others[0])["cairn_failovers_total"]; n > 0 {
		t.Errorf("got %v failovers, want none", n)
	}
	after := c.cairn("events", "--all", "--shard", "orders/0")
	if strings.Count(after, "leader-changed") != strings.Count(before, "leader-changed") {
		t.Errorf("the shard has changed its leader:\n%s", after)
	}
}

func TestKilledNodeIsNotWaitedFor(t *testing.T) {
	c := startSites(t, 3, 3, false)
	c.wantOutput("exit 0", "policy set failover_after=1m")
	leader, others := c.stopBalancing()
	ranges, shards := c.whileWriting(others[0], time.Second, leader.kill)
	wantWithin(t, "range", ranges.longest, 350*time.Millisecond)
	wantWithin(t, "shards", shards.longest, 600*time.Millisecond)
	c.awaitOutput("failover from db.: .* refused or reset connections", "events --all --shard orders/0")
}

func TestDeadMachineIsReplacedAfterFailoverAfter(t *testing.T) {
	needMachines(t)
	c := startSites(t, 3, 3, false)
	leader, others := c.stopBalancing()
	ranges, shards := c.whileWriting(others[0], 200*time.Millisecond, c.machines[leader].LosePower)
	wantWithin(t, "range", ranges.longest, defaultFailoverAfter+time.Second)
	wantWithin(t, "shards", shards.longest, defaultFailoverAfter+time.Second)
	c.awaitOutput(`failover from db.: .* was silent for 1.5s, and failover_after is 1.5s`,
		"events --all --shard orders/0")
}

// Whichever way the leader is impaired, the two healthy nodes must take over.
func TestImpairedLeaderIsReplaced(t *testing.T) {
	needMachines(t)
	c := startSites(t, 3, 1, false)
	cutFor := func(link func(leader, other *virtual.Machine) *virtual.Link) func(*proc, []*proc) {
		return func(leader *proc, others []*proc) {
			for _, cut := range []bool{true, false} {
				for _, p := range others {
					link(c.machines[leader], c.machines[p]).Cut = cut
				}
				<-time.After(6 * time.Second)
			}
		}
	}
	for name, fault := range map[string]func(leader *proc, others []*proc){
		"mute": cutFor(func(leader, other *virtual.Machine) *virtual.Link { return leader.LinkTo(other) }),
		"deaf": cutFor(func(leader, other *virtual.Machine) *virtual.Link { return other.LinkTo(leader) }),
		"flapping just below the limit": func(leader *proc, _ []*proc) {
			for range 6 {
				pauseFor(defaultFailoverAfter-100*time.Millisecond, leader)
				<-time.After(100 * time.Millisecond)
			}
		},
	} {
		leader, others := c.stopBalancing()
		ranges, shards := c.whileWriting(others[0], 200*time.Millisecond, func() { fault(leader, others) })
		wantWithin(t, name, max(ranges.longest, shards.longest), 2*defaultFailoverAfter)
		if led, _ := c.leaders(leader); led > 0 {
			t.Errorf("%s: the node still has %d leaders, want none", name, led)
		}
	}
}

func TestFailoverAfterChangesDuringOutage(t *testing.T) {
	needMachines(t)
	c := startSites(t, 3, 1, false)
	c.wantOutput(`must not be negative(.|\n)*exit 2`, "policy set failover_after=-1s")
	c.wantOutput(`at least 1ms(.|\n)*exit 2`, "policy set failover_after=500us")
	c.wantOutput(`must be from 0 to 5m(.|\n)*exit 2`, "policy set failover_after=1000h")
	c.wantOutput("set it with --keyspace orders", "policy set --shard orders/0 failover_after=1s")
	c.wantOutput("exit 0", "policy set --keyspace orders failover_after=5m")
	leader, others := c.stopBalancing()
	const operatorTakes = 20 * time.Second
	_, shards := c.whileWriting(others[0], 200*time.Millisecond, func() {
		c.machines[leader].LosePower()
		<-time.After(operatorTakes)
		c.wantOutput("exit 0", "policy set --keyspace orders failover_after=0")
	})
	wantWithin(t, "shard", shards.longest, operatorTakes+3500*time.Millisecond)
	if shards.longest < operatorTakes {
		t.Errorf("the shard was served again after %s, want it to wait for the operator", shards.longest)
	}
}

func TestUnsteadyNodeGetsLeadersBackLaterEachTime(t *testing.T) {
	c := startSites(t, 3, 12, false)
	flapping := c.procs[2]
	awaitLeaders := func() {
		for led, start := 0, time.Now(); led == 0; led, _ = c.leaders(flapping) {
			<-time.After(time.Second)
			if time.Since(start) > 2*time.Minute {
				t.Fatal("the node gets no leader")
			}
		}
	}
	c.awaitRest()
	for _, want := range []time.Duration{10 * time.Second, 20 * time.Second, 40 * time.Second} {
		<-time.After(5 * time.Second)
		c.wantOutput("No problems found", "status")
		start := time.Now()
		pauseFor(3*time.Second, flapping)
		awaitLeaders()
		wantWithin(t, "without leaders", time.Since(start), want+10*time.Second)
		if time.Since(start) < want {
			t.Errorf("the node got leaders back after %s, want at least %s", time.Since(start), want)
		}
	}
	c.wantOutput(`db3 has lost its leaders 3 times .* was silent for (.|\n)*policy set failover_after`, "status")
	t.Log(c.cairn("status"), c.cairn("events", "--all", "--shard", "orders/0"), c.cairn("node", "matrix"))
}

// The node returns before the heartbeats have told the schedulers of its failover.
func TestNodeThatReturnsAtOnceGetsNoLeaderBack(t *testing.T) {
	needMachines(t)
	c := startSites(t, 3, 12, false)
	for round := range 9 {
		flapping := c.procs[1+round%2]
		c.eventually(10*time.Minute, func() error {
			<-time.After(10 * time.Second)
			if led, _ := c.leaders(flapping); led == 0 {
				return errors.New("the node leads nothing")
			}
			return nil
		})
		c.awaitRest()
		pause := 2*time.Second + time.Duration(round)*110*time.Millisecond
		pauseFor(pause, flapping)
		<-time.After(7 * time.Second)
		if led, _ := c.leaders(flapping); led > 0 {
			t.Errorf("after a pause of %s, %s has %d leaders again, want none yet", pause, flapping.name, led)
		}
	}
}
