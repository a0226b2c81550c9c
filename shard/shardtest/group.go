package shardtest

import (
	"context"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/shard"
)

// testShard is the shard that the checks use. It is not 0, so that a database cannot pass by ignoring it.
const testShard shard.ID = 3

// group is a shard on the nodes a, b and c, and a spare node d. Its methods fail the test on errors.
type group struct {
	testing.TB
	ctx        context.Context
	open       func(string, net.Listener) (Database, error)
	a, b, c, d *node

	refusalWait, stallWait time.Duration
	cutAttempts            int

	groupID    uint64
	id         shard.ID
	members    []*node
	all        bool // see shard.Mode.All
	async      bool // see shard.Mode.Async
	generation uint64
	epoch      shard.Epoch
	leader     *node
	lease      *atomic.Uint64 // the epoch whose leader has a lease; 0 if none has

	// The remaining fields are set in a partitioned group. All its shards share values, lastID and traffic.
	partition  shard.Partition
	span       shard.Span
	start, end shard.Position // of the log, if a cut has created or stopped the shard
	keys       []string       // those in span, ordered by routing key
	values     map[string]string
	lastID     *shard.ID
	traffic    *traffic
}

type node struct {
	Database
	shard.Member
	name, dir string
	listener  net.Listener
	notified  chan struct{} // capacity 1: the database has called Copy.Notify
}

func newGroup(t testing.TB, open func(string, net.Listener) (Database, error)) *group {
	ctx, cancel := context.WithTimeout(t.Context(), checkTimeout)
	t.Cleanup(cancel)
	g := &group{
		TB:          t,
		ctx:         ctx,
		open:        open,
		refusalWait: refusalWait,
		stallWait:   checkTimeout,
		cutAttempts: cutAttempts,
		groupID:     1,
		id:          testShard,
		lease:       new(atomic.Uint64),
		generation:  1,
		epoch:       5,
	}
	var nodes []*node
	for i, name := range []string{"a", "b", "c", "d"} {
		n := &node{
			name:     name,
			dir:      t.TempDir(),
			notified: make(chan struct{}, 1),
			Member: shard.Member{
				Replica:  uint64(i + 1),
				Node:     uint64(i + 11),
				Endpoint: freeport.Address(t),
				Voter:    i < 3,
			},
		}
		t.Cleanup(func() { g.stop(n) })
		g.restart(n)
		nodes = append(nodes, n)
	}
	g.a, g.b, g.c, g.d, g.members = nodes[0], nodes[1], nodes[2], nodes[3], nodes[:3]
	return g
}

func (g *group) must(call string, n *node, err error) {
	g.Helper()
	if err != nil {
		g.Fatalf("%s on node %s at epoch %d: %v", call, n.name, g.epoch, err)
	}
}

// mustNot fails the test with the message if f succeeds. f may fail, or wait until its context ends.
func (g *group) mustNot(message string, f func(context.Context) error) {
	ctx, cancel := context.WithTimeout(g.ctx, g.refusalWait)
	defer cancel()
	g.Helper()
	if f(ctx) == nil {
		g.Fatalf("%s", message)
	}
}

func (g *group) stop(n *node) {
	if db := n.Database; db != nil {
		n.Database = nil
		err := db.Close()
		_ = n.listener.Close() // the database may have closed it
		g.must("Close", n, err)
	}
}

func (g *group) restart(n *node) {
	g.Helper()
	g.stop(n)
	l, err := net.Listen("tcp", n.Endpoint)
	g.must("listen", n, err)
	if g.traffic != nil {
		l = meteredListener{l, g.traffic}
	}
	db, err := g.open(n.dir, l)
	if err != nil {
		_ = l.Close() // the error of open is the one to report
	}
	g.must("open", n, err)
	n.Database, n.listener = db, l
}

// copyFor returns the present state of the shard, as Cairn would pass it to a node.
func (g *group) copyFor(n *node) shard.Copy {
	epoch, leads := g.epoch, n == g.leader
	c := shard.Copy{
		Group: "shardtest", GroupID: g.groupID, ID: g.id, Replica: n.Replica,
		Epoch: epoch, Leader: g.leader.Member, Generation: g.generation,
		Server: shard.ServerInfo{History: uint64(epoch), Slot: uint32(g.id)},
		Mode:   shard.Mode{All: g.all, Async: g.async},
		Keys:   shard.Keys{Partition: g.partition, Span: g.span},
		Leads:  func() bool { return leads && g.lease.Load() == uint64(epoch) },
		Notify: func() {
			select {
			case n.notified <- struct{}{}:
			default:
			}
		},
	}
	if g.partition != shard.Modulo {
		c.Server.Slot-- // so that an agent cannot pass by using the ID
	}
	c.Server.HandingOver = func() bool { return false }
	c.HasLease, c.FailoverAfter = c.Leads, func() time.Duration { return 0 }
	for _, m := range g.members {
		c.Members = append(c.Members, m.Member)
	}
	return c
}

// beginEpoch starts the next epoch, but does not call Lead.
func (g *group) beginEpoch(leader *node, followers ...*node) {
	g.Helper()
	g.lease.Store(0)
	g.epoch, g.leader = g.epoch+1, leader
	g.fence(leader, g.epoch)
	for _, n := range followers {
		g.follow(n)
	}
}

// elect starts the next epoch, and calls Lead on its leader. Nodes that are not among the arguments do not learn of the
// epoch.
func (g *group) elect(leader *node, followers ...*node) {
	g.Helper()
	g.beginEpoch(leader, followers...)
	g.must("Lead", leader, g.lead(g.ctx))
}

// recreate drops the group, and creates one with the same name, members and epoch. Only the nodes in reached drop their
// copies.
func (g *group) recreate(reached ...*node) {
	g.Helper()
	for _, n := range reached {
		g.must("Drop", n, n.Drop(g.ctx, g.id))
	}
	g.groupID++
}

func (g *group) lead(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // replication must outlive the call
	err := g.leader.Lead(ctx, g.copyFor(g.leader))
	if err == nil {
		g.lease.Store(uint64(g.epoch))
	}
	return err
}

func (g *group) follow(n *node) {
	g.Helper()
	ctx, cancel := context.WithCancel(g.ctx)
	defer cancel() // replication must outlive the call
	g.must("Follow", n, n.Follow(ctx, g.copyFor(n)))
}

func (g *group) fence(n *node, e shard.Epoch) shard.Held {
	g.Helper()
	held, err := n.Fence(g.ctx, g.id, e)
	g.must("Fence", n, err)
	return held
}

func (g *group) confirm(ctx context.Context) error { return g.leader.Confirm(ctx, g.copyFor(g.leader)) }

// changeMembers makes the leader confirm the given members, with their present roles.
func (g *group) changeMembers(members ...*node) {
	g.Helper()
	g.members, g.generation = members, g.generation+1
	g.must("Confirm", g.leader, g.confirm(g.ctx))
}

// yield makes the leader stop serving, and wait until a follower has its whole log.
func (g *group) yield(to *node) shard.Position {
	g.Helper()
	p, err := g.leader.Yield(g.ctx, g.id, g.epoch, to.Member)
	g.must("Yield", g.leader, err)
	return p
}

// put writes a key with itself as the value.
func (g *group) put(key string) {
	g.Helper()
	g.must("Put", g.leader, g.leader.Put(g.ctx, g.id, key, key))
}

func (g *group) mustNotPut(key, when string) {
	g.Helper()
	g.mustNot("the leader acknowledged a write "+when, func(ctx context.Context) error {
		return g.leader.Put(ctx, g.id, key, key)
	})
}

func (g *group) mustNotServe(when string) {
	g.Helper()
	g.mustNot("the leader served a read "+when, func(ctx context.Context) error {
		_, err := g.leader.Get(ctx, g.id, "refused")
		return err
	})
	g.mustNotPut("refused", when)
}

func (g *group) wantValue(key, want string) {
	g.Helper()
	got, err := g.leader.Get(g.ctx, g.id, key)
	g.must("Get", g.leader, err)
	if got != want {
		g.Fatalf("key %q on node %s at epoch %d: got %q, want %q", key, g.leader.name, g.epoch, got, want)
	}
}

func (g *group) status(n *node) (_ shard.Status, exists bool) {
	g.Helper()
	all, err := n.Status(g.ctx, g.id)
	g.must("Status", n, err)
	if len(all) == 0 {
		return shard.Status{}, false
	}
	if len(all) > 1 || all[0].ID != g.id {
		g.Fatalf("Status of shard %d on node %s: got %+v, want only that shard", g.id, n.name, all)
	}
	return all[0], true
}

// awaitCaughtUp waits until a follower holds all that the leader does, and both report it.
func (g *group) awaitCaughtUp(n *node) {
	g.Helper()
	for {
		leader, _ := g.status(g.leader)
		follower, _ := g.status(n)
		isCaughtUp := func(f shard.Follower) bool { return f.Replica == n.Replica && f.CaughtUp }
		hasWholeLog := follower.Held.Whole && follower.Held.Position == leader.Held.Position
		if hasWholeLog && slices.ContainsFunc(leader.Followers, isCaughtUp) {
			return
		}
		select {
		case <-time.After(pollInterval):
		case <-g.ctx.Done():
			g.Fatalf("node %s (replica %d) does not catch up: it reports %+v, and the leader %+v",
				n.name, n.Replica, follower, leader)
		}
	}
}

// pause waits before the next look at a condition. It fails the test with the message if the check has timed out.
func (g *group) pause(message string) {
	g.Helper()
	select {
	case <-time.After(pollInterval):
	case <-g.ctx.Done():
		g.Fatalf("%s", message)
	}
}

// before reports whether position p precedes position q.
func before(p, q shard.Position) bool {
	return p.Epoch < q.Epoch || p.Epoch == q.Epoch && p.Offset < q.Offset
}
