package supervisor

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// This file lets Cairn's real election logic drive three storages. It takes the place of Raft and of node/shards.

var seeds = flag.Uint64("seeds", 4, "the number of seeds that TestRandomFaults runs for each kind of database")

const (
	failoverAfter = 2 * time.Second
	stepInterval  = 50 * time.Millisecond
	writeInterval = 400 * time.Millisecond
	// recoveryLimit is the time within which a group must be healthy after its faults have ended.
	recoveryLimit = 2 * time.Minute
)

// cluster is a shard whose range has a replica on each machine.
type cluster struct {
	*world
	nodes       []*node
	lease       atomic.Uint64 // the epoch whose leader may serve, or 0
	handingOver atomic.Bool

	raft              sync.Mutex // guards the fields below
	descriptor        *metapb.RangeDescriptor
	term              uint64
	termCtx           context.Context // ends with the term
	endTerm           context.CancelFunc
	leader, successor base.ReplicaID // of the range; 0 if there is none
	lossReported      bool           // an election has reported that even replicated writes may be lost
	acked             []string
}

// node is the Cairn node of a machine.
type node struct {
	*machine
	cluster *cluster
	up      atomic.Bool
	hadCopy atomic.Bool
	stop    func()

	// These fields belong to the node's goroutine.
	core       leadership.Copy
	started    bool
	blockedFor time.Duration
}

// fault begins a fault on a node, and returns the function that ends it.
type fault func(*node) (end func())

// faults leave all data that the database has stored.
var faults = map[string]fault{
	"kill-agent": func(n *node) func() {
		n.stop()
		n.killAgent()
		return n.restart
	},
	"stop-agent": func(n *node) func() {
		n.stop()
		_ = n.stopAgent(10 * time.Second) // a server that cannot save keeps running
		return n.restart
	},
	"stop-node": func(n *node) func() {
		n.stop()
		return n.start
	},
	"suspend": func(n *node) func() {
		n.set(func() { n.server.suspended = true })
		return func() { n.set(func() { n.server.suspended = false }) }
	},
	"hand-over": func(n *node) func() {
		c := n.cluster
		c.withRaft(func() { c.successor = c.leader%3 + 1 })
		return func() {}
	},
	"fail-ledger": func(n *node) func() { return n.failLedger() },
	"lag":         lasting(func(c *conditions) { c.lags = true }),
	"cut":         lasting(func(c *conditions) { c.isCut = true }),
	"fail-save":   lasting(func(c *conditions) { c.saveFails = true }),
	"fail-start":  lasting(func(c *conditions) { c.startFails = true }),
	"slow":        lasting(func(c *conditions) { c.loadTime, c.cloneTime = 7*time.Second, 8*time.Second }),
}

// losses may destroy the data of a copy. Each round has at most one, so that a majority keeps its data.
var losses = map[string]func(*node){
	"crash":       (*node).crashServer,
	"delete-data": func(n *node) { n.replaceData(nil) },
	"roll-back": func(n *node) {
		var log []entry
		n.set(func() { log = slices.Clone(n.entries()) })
		n.replaceData(log[:min(len(log)/2, int(n.stored().Reached.Offset/2))])
	},
	"replace-disk": func(n *node) {
		n.stop()
		n.killAgent()
		n.replaceData(nil)
		n.must(os.RemoveAll(n.copyDir()))
		n.restart()
	},
}

func TestRandomFaults(t *testing.T) {
	for i, k := range allKinds {
		for seed := range *seeds {
			t.Run(fmt.Sprint(k.name, "/", seed), func(t *testing.T) {
				r := rand.New(rand.NewPCG(seed, uint64(i)))
				synctest.Test(t, func(t *testing.T) { runFaults(t, k, r) })
			})
		}
	}
}

func runFaults(t *testing.T, k kind, r *rand.Rand) {
	c := newCluster(t, k)
	c.start()
	for round := 0; round < 8 && !t.Failed(); round++ {
		leader := c.awaitHealthy()
		elapse(2 * tasks.UpkeepInterval)
		pick := func() *node { return append(slices.Clone(c.nodes), leader)[r.IntN(4)] }
		var ends []func()
		for _, i := range r.Perm(len(c.nodes))[:r.IntN(3)] {
			name := slices.Sorted(maps.Keys(faults))[r.IntN(len(faults))]
			t.Logf("%s: %s on %s", time.Now().Format(time.TimeOnly), name, c.nodes[i].Endpoint)
			ends = append(ends, faults[name](c.nodes[i]))
			elapse(time.Duration(r.IntN(2000)) * time.Millisecond)
		}
		if n := pick(); n.up.Load() && r.IntN(4) > 0 {
			name := slices.Sorted(maps.Keys(losses))[r.IntN(len(losses))]
			t.Logf("%s: %s on %s", time.Now().Format(time.TimeOnly), name, n.Endpoint)
			losses[name](n)
		}
		elapse(time.Duration(r.IntN(9000)) * time.Millisecond)
		for _, end := range ends {
			end()
		}
	}
	c.checkWrites(c.awaitHealthy())
}

func TestGroupGetsLeaderAlthoughFirstCopyIsSlow(t *testing.T) {
	forKinds(t, allKinds, func(t *testing.T, k kind) {
		c := newCluster(t, k)
		for _, n := range c.nodes {
			n.cloneTime = 8 * time.Second
		}
		c.start()
		c.checkWrites(c.awaitHealthy())
		c.withRaft(func() {
			if c.term != 1 {
				t.Errorf("got %d terms, want one", c.term)
			}
		})
	})
}

func TestGroupRecoversFromCrashOfAllMachines(t *testing.T) {
	forKinds(t, allKinds, func(t *testing.T, k kind) {
		c := newCluster(t, k)
		c.start()
		c.awaitHealthy()
		for _, n := range c.nodes {
			n.stop()
			n.killAgent()
		}
		for _, n := range c.nodes {
			n.crashServer()
		}
		for _, n := range c.nodes {
			n.loadTime = 20 * time.Second
			n.restart()
		}
		c.checkWrites(c.awaitHealthy())
		if c.lossReported != k.Volatile {
			t.Errorf("a loss was reported: got %t, want %t", c.lossReported, k.Volatile)
		}
	})
}

// lasting returns a fault that changes the conditions of a machine.
func lasting(change func(*conditions)) fault {
	return func(n *node) func() {
		n.set(func() { change(&n.conditions) })
		return func() { n.set(func() { n.conditions = conditions{} }) }
	}
}

func newCluster(t *testing.T, k kind) *cluster {
	c := &cluster{world: newWorld(t, k)}
	c.descriptor = &metapb.RangeDescriptor{Generation: 1, Shard: &metapb.ShardSettings{}}
	if k.async {
		c.descriptor.Shard.Acks = metapb.ShardAcks_SHARD_ACKS_ASYNC
	}
	c.termCtx, c.endTerm = context.WithCancel(t.Context())
	for _, m := range c.addMachines() {
		c.nodes = append(c.nodes, &node{machine: m, cluster: c})
		c.descriptor.Replicas = append(c.descriptor.Replicas,
			&metapb.Replica{ReplicaId: m.Replica, NodeId: m.Node, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER})
	}
	return c
}

// start starts the nodes, the elections of the range, and a client of each server.
func (c *cluster) start() {
	var all sync.WaitGroup
	ctx := c.t.Context()
	for _, n := range c.nodes {
		n.start()
		c.t.Cleanup(func() { n.stop() })
		all.Go(func() { n.write(ctx) })
	}
	all.Go(func() {
		for tasks.Wait(ctx, failoverAfter) == nil {
			up := slices.DeleteFunc(slices.Clone(c.nodes), func(n *node) bool { return !n.up.Load() })
			c.withRaft(func() {
				if c.leader == 0 && len(up) >= 2 {
					c.beginTerm(base.ReplicaID(up[c.term%uint64(len(up))].Replica))
				}
			})
		}
	})
	c.t.Cleanup(all.Wait)
}

func (c *cluster) withRaft(f func()) {
	c.raft.Lock()
	defer c.raft.Unlock()
	f()
}

// beginTerm ends the present term. The caller holds c.raft.
func (c *cluster) beginTerm(leader base.ReplicaID) {
	c.lease.Store(0)
	c.endTerm()
	c.termCtx, c.endTerm = context.WithCancel(c.t.Context())
	c.term++
	c.leader, c.successor = leader, 0
}

// awaitHealthy returns the leader once it has acknowledged a further write, and both other copies have caught up.
func (c *cluster) awaitHealthy() (leader *node) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), recoveryLimit)
	defer cancel()
	count := func() (n int) {
		c.withRaft(func() { n = len(c.acked) })
		return n
	}
	for before := count(); tasks.Wait(ctx, tasks.Tick) == nil; {
		states := map[string]int{}
		for _, n := range c.nodes {
			for _, r := range n.agent.Load().Reports() {
				if l := n.stored(); !l.New && !l.Lost && !l.RolledBack {
					states[r.State]++
				}
				if r.State == health.StatePrimary {
					leader = n
				}
			}
		}
		if states[health.StatePrimary] == 1 && states[health.StateStandby] == 2 && count() > before {
			return leader
		}
	}
	for _, n := range c.nodes {
		c.t.Logf("%s: %+v, %+v", n.Endpoint, n.agent.Load().Reports(), n.status())
	}
	c.withRaft(func() { c.t.Errorf("the group is not healthy in term %d: %v", c.term, c.descriptor.ShardLeader) })
	c.t.FailNow()
	return nil
}

// checkWrites checks that each acknowledged write is served. One that no majority has received may be kept instead,
// or may have been destroyed with its only copy.
func (c *cluster) checkWrites(leader *node) {
	c.t.Helper()
	var kept []string
	for _, n := range c.nodes {
		kept = append(kept, n.keptKeys()...)
	}
	c.raft.Lock()
	defer c.raft.Unlock()
	defer c.lock()()
	for _, key := range c.acked {
		switch {
		case hasKey(leader.server.log, key):
		case !c.async || c.committed[key] && !c.lossReported:
			c.t.Errorf("the leader lacks the write %s, which a majority has received", key)
		case !slices.Contains(kept, key) && !c.destroyed[key]:
			c.t.Errorf("the write %s was deleted", key)
		}
	}
	for _, n := range c.nodes {
		if n.kills > 0 && c.Fencing != shard.FencingWatchdog {
			c.t.Errorf("the server of %s was killed, although it fences itself", n.Endpoint)
		}
	}
}

func (n *node) start() {
	ctx, cancel := context.WithCancel(context.Background())
	var done sync.WaitGroup
	n.core, n.started = leadership.Copy{}, false
	n.up.Store(true)
	done.Go(func() {
		for tasks.Wait(ctx, stepInterval) == nil {
			n.step(ctx)
		}
	})
	n.stop = func() {
		n.up.Store(false)
		cancel()
		done.Wait()
		n.cluster.withRaft(func() {
			if n.cluster.leader == base.ReplicaID(n.Replica) {
				n.cluster.beginTerm(0 /* leader */)
			}
		})
	}
}

func (n *node) restart() {
	n.must(n.startAgent())
	n.start()
}

// write is a client of this machine's server. Only the server of a dead agent may accept a write long after its lease.
func (n *node) write(ctx context.Context) {
	c := n.cluster
	var unleased time.Duration
	for i := 0; tasks.Wait(ctx, writeInterval) == nil; i++ {
		n.set(func() {
			unleased += writeInterval
			if s := n.server; !s.serves() || s.stream.copy.HasLease() || n.agent.Load().isDead() || !c.async {
				unleased = 0
			}
		})
		n.require(unleased <= firstLeaseTimeout+writeInterval, "the server serves without a lease")
		key := fmt.Sprint(n.Replica, "-", i)
		writing, cancel := context.WithTimeout(ctx, time.Second)
		if n.Put(writing, testShard, key, key) == nil {
			c.withRaft(func() { c.acked = append(c.acked, key) })
		}
		cancel()
	}
}

// step carries out the next step of the election logic.
func (n *node) step(ctx context.Context) {
	c := n.cluster
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	c.raft.Lock()
	f := leadership.Facts{
		Descriptor:    c.descriptor,
		Replica:       base.ReplicaID(n.Replica),
		Term:          c.term,
		Leads:         c.leader == base.ReplicaID(n.Replica),
		Successor:     c.successor,
		Now:           base.Instant(time.Now().UnixNano()),
		FailoverAfter: failoverAfter,
	}
	defer context.AfterFunc(c.termCtx, cancel)()
	c.raft.Unlock()
	for _, other := range c.nodes {
		if !other.up.Load() {
			f.Down = append(f.Down, base.ReplicaID(other.Replica))
		}
	}
	n.blockedFor += stepInterval
	if n.status().Conditions.Worst().Effect != shard.Blocked {
		n.blockedFor = 0
	}
	if n.started && (n.failure() != "" || f.Leads && n.blockedFor > failoverAfter) {
		n.onFailed(f)
	}
	switch step := n.core.Next(f); step.Action {
	case leadership.Fence:
		n.fenceAll(ctx, f, step)
	case leadership.Propose:
		c.inTerm(f, func() {
			c.descriptor = proto.CloneOf(c.descriptor)
			c.descriptor.ShardLeader = step.Leader
			c.lossReported = c.lossReported || step.AfterCrashes
		})
	case leadership.Transfer:
		n.core.OnTransfer(step.Epoch)
		c.inTerm(f, func() {
			if c.nodes[step.To-1].up.Load() {
				c.beginTerm(step.To)
			}
		})
	case leadership.Follow:
		n.follow(ctx, f)
	case leadership.Lead:
		n.lead(ctx, f)
	case leadership.Confirm:
		confirm := func(ctx context.Context, s *Storage) error { return s.Confirm(ctx, n.copyFor(f)) }
		if n.call(ctx, 10*time.Second, confirm) == nil {
			n.core.OnConfirmed(step.Epoch, f.Descriptor.Generation)
		}
	case leadership.Yield:
		n.yield(ctx, f, c.nodes[step.To-1].Member)
	}
}

// inTerm changes the range, unless the term has ended.
func (c *cluster) inTerm(f leadership.Facts, change func()) {
	c.withRaft(func() {
		if c.term == f.Term {
			change()
		}
	})
}

func (n *node) onFailed(f leadership.Facts) {
	n.started = false
	n.core.OnRestarted()
	if f.Leads {
		n.cluster.lease.CompareAndSwap(f.Term, 0)
	}
}

func (n *node) fenceAll(ctx context.Context, f leadership.Facts, step leadership.Step) {
	answers := make([]leadership.Held, len(step.Replicas))
	errs := make([]error, len(step.Replicas))
	var all sync.WaitGroup
	for i, id := range step.Replicas {
		all.Go(func() { answers[i], errs[i] = n.cluster.nodes[id-1].answer(ctx, shard.Epoch(step.Epoch)) })
	}
	all.Wait()
	for i, id := range step.Replicas {
		if errs[i] == nil && answers[i].Check(f.Descriptor) == nil {
			n.core.OnHeld(step.Epoch, id, answers[i])
		} else if id == f.Replica {
			n.core.OnOwnFenceFailed(step.Epoch)
		}
	}
}

func (n *node) answer(ctx context.Context, e shard.Epoch) (leadership.Held, error) {
	if !n.up.Load() {
		return leadership.Held{}, errDown
	}
	held, err := n.fence(ctx, e)
	if held.Missing && n.hadCopy.Load() {
		err = errors.New("the copy was lost")
	}
	return leadership.Held{
		Position:   leadership.Position{Epoch: uint64(held.Position.Epoch), Offset: held.Position.Offset},
		Whole:      held.Whole || held.Missing,
		RolledBack: held.Async.RolledBack && !n.cluster.async,
		Crashed:    held.Async.RolledBack && n.cluster.async,
	}, err
}

func (n *node) follow(ctx context.Context, f leadership.Facts) {
	goal := n.copyFor(f)
	goal.Lost = n.hadCopy.Load() && n.status().Held.Missing
	if n.call(ctx, 10*time.Second, func(ctx context.Context, s *Storage) error { return s.Follow(ctx, goal) }) == nil {
		n.started = true
		n.hadCopy.Store(true)
		n.core.OnFollowing(uint64(goal.Epoch))
	}
}

func (n *node) lead(ctx context.Context, f leadership.Facts) {
	goal := n.copyFor(f)
	err := n.call(ctx, 5*time.Minute, func(ctx context.Context, s *Storage) error { return s.Lead(ctx, goal) })
	if err != nil {
		n.onFailed(f)
		return
	}
	n.started = true
	n.hadCopy.Store(true)
	n.core.OnLeading(f.Term, goal.Generation)
	n.cluster.inTerm(f, func() {
		n.cluster.handingOver.Store(false)
		n.cluster.lease.Store(f.Term)
	})
}

func (n *node) yield(ctx context.Context, f leadership.Facts, to shard.Member) {
	c, e := n.cluster, shard.Epoch(f.Term)
	prepare := func(ctx context.Context, s *Storage) error { return s.PrepareYield(ctx, testShard, e, to) }
	if n.call(ctx, time.Minute, prepare) != nil {
		c.inTerm(f, func() { c.successor = 0 })
		return
	}
	c.handingOver.Store(true)
	c.lease.CompareAndSwap(f.Term, 0)
	var at *leadership.Position
	err := n.call(ctx, 5*time.Second, func(ctx context.Context, s *Storage) error {
		p, err := s.Yield(ctx, testShard, e, to)
		if err == nil {
			at = &leadership.Position{Epoch: uint64(p.Epoch), Offset: p.Offset}
		}
		return err
	})
	if err != nil {
		c.inTerm(f, func() { c.successor = 0 })
	}
	n.core.OnYielded(f.Term, at)
}

func (n *node) copyFor(f leadership.Facts) shard.Copy {
	c, l := n.cluster, f.Descriptor.ShardLeader
	var members []shard.Member
	for _, other := range c.nodes {
		members = append(members, other.Member)
	}
	hasLease := func() bool { return l.ReplicaId == n.Replica && c.lease.Load() == l.Epoch }
	return shard.Copy{
		ID:            testShard,
		Replica:       n.Replica,
		Epoch:         shard.Epoch(l.Epoch),
		Leader:        members[l.ReplicaId-1],
		Members:       members,
		Generation:    f.Descriptor.Generation,
		Mode:          shard.Mode{Async: c.async},
		Leads:         hasLease,
		HasLease:      hasLease,
		Server:        shard.ServerInfo{HandingOver: c.handingOver.Load},
		FailoverAfter: func() time.Duration { return failoverAfter },
		Notify:        func() {},
	}
}
