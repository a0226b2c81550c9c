package shardtest

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/shard"
)

// This file has the steps that Cairn takes with a shard.Raft. Each of them keeps Cairn's promises, and waits until
// Status shows its result.

var errNoLeader = errors.New("no member reports itself as the leader")

// newMember lists a member with the mode Join and a new ID, but does not start it.
func (c *cluster) newMember(n *raftNode) *member {
	m := &member{Identity: shard.Identity{Shard: c.shard, Cluster: c.id, Member: c.nextMember}, node: n}
	c.nextMember++
	c.members = append(c.members, m)
	return m
}

// newFounders lists the first members of the cluster, but does not start them.
func (c *cluster) newFounders(nodes ...*raftNode) []*member {
	var voters []shard.Peer
	for _, n := range nodes {
		voters = append(voters, c.newMember(n).peer())
	}
	for _, m := range c.members {
		m.mode, m.voters = shard.Bootstrap, voters
	}
	return slices.Clone(c.members)
}

// forget stops listing a member. Its node may still run it.
func (c *cluster) forget(m *member) { c.members = without(c.members, m) }

func without(members []*member, omitted ...*member) []*member {
	return slices.DeleteFunc(slices.Clone(members), func(m *member) bool { return slices.Contains(omitted, m) })
}

// startRequest returns a call of Start with the present peers. It replaces the member's function Notify.
func (c *cluster) startRequest(m *member) request {
	notified := make(chan struct{}, 1)
	m.notified = notified
	args := shard.RaftMember{Identity: m.Identity, Mode: m.mode, Voters: m.voters, Stamp: m.stamp}
	args.Notify = func() {
		select {
		case notified <- struct{}{}:
		default:
		}
	}
	for _, peer := range c.members {
		args.Peers = append(args.Peers, peer.peer())
	}
	name := fmt.Sprintf("Start of member %d of cluster %d with the mode %v", m.Member, m.Cluster, m.mode)
	return request{name, func(ctx context.Context, db RaftDatabase) error { return db.Start(ctx, args) }}
}

// start calls Start for each member.
func (c *cluster) start(members ...*member) {
	c.Helper()
	for _, m := range members {
		broken := ruleStart
		if m.started {
			broken = ruleRepeatedStart
		} else if m.mode == shard.Recover {
			broken = ruleRecover
		}
		c.on(m.node, c.startRequest(m), broken)
		m.started = true
		c.read(m)
	}
}

// bootstrap founds the cluster, and waits until all its members work.
func (c *cluster) bootstrap(nodes ...*raftNode) []*member {
	c.Helper()
	founders := c.newFounders(nodes...)
	c.start(founders...)
	c.awaitCaughtUp(ruleServe, founders...)
	return founders
}

// recoverOn returns the cluster that continues the shard on one node. Like Cairn, it leaves a gap in the IDs.
func (c *cluster) recoverOn(n *raftNode) (*cluster, *member) {
	c.Helper()
	const gap = 1 << 32
	next := c.newCluster(c.shard, c.id+gap, c.nextMember+gap)
	survivor := next.newFounders(n)[0]
	survivor.mode = shard.Recover
	next.start(survivor)
	return next, survivor
}

// findLeader returns the running member that reports itself as the leader of the highest term.
func (c *cluster) findLeader() (leader *member, _ error) {
	c.Helper()
	for _, m := range c.running() {
		if st := c.status(m); st.Leader == m.Member && (leader == nil || st.Term > leader.known.Term) {
			leader = m
		}
	}
	if leader == nil {
		return nil, errNoLeader
	}
	return leader, nil
}

// awaitLeader waits for a leader whose status passes a check.
func (c *cluster) awaitLeader(broken rule, check func(shard.RaftStatus) error) (leader *member) {
	c.Helper()
	c.await(broken, func() (err error) {
		if leader, err = c.findLeader(); err != nil {
			return err
		}
		return check(leader.known)
	})
	return leader
}

// awaitCaughtUp waits for a leader that reports the members as caught up.
func (c *cluster) awaitCaughtUp(broken rule, members ...*member) (leader *member) {
	c.Helper()
	return c.awaitLeader(broken, func(st shard.RaftStatus) error {
		for _, m := range members {
			if p, _ := progressOf(st, m); m.Member != st.Member && !p.CaughtUp {
				return fmt.Errorf("the leader does not report %v as caught up", m)
			}
		}
		return nil
	})
}

// awaitBehind waits for a leader that lists a member, and does not report it as caught up.
func (c *cluster) awaitBehind(m *member, when string, broken rule) {
	c.Helper()
	c.awaitLeader(broken, func(st shard.RaftStatus) error {
		if p, listed := progressOf(st, m); !listed || p.CaughtUp {
			return fmt.Errorf("the leader does not report %v as behind %s", m, when)
		}
		return nil
	})
}

// awaitVoters waits for a leader whose configuration has exactly these voters.
func (c *cluster) awaitVoters(broken rule, voters ...*member) (leader *member) {
	c.Helper()
	var want []uint64
	for _, m := range voters {
		want = append(want, m.Member)
	}
	slices.Sort(want)
	return c.awaitLeader(broken, func(st shard.RaftStatus) error {
		var got []uint64
		for _, p := range st.Members {
			if p.Voter {
				got = append(got, p.Member)
			}
		}
		slices.Sort(got)
		if !slices.Equal(got, want) {
			return fmt.Errorf("the leader reports the voters %v, want %v", got, want)
		}
		return nil
	})
}

// awaitLog waits until a member has all entries that the leader has reported so far.
func (c *cluster) awaitLog(m *member) {
	c.Helper()
	want := max(c.awaitCaughtUp(ruleServe, m).known.LastIndex, 1)
	c.await(ruleLog, func() error {
		if got := c.status(m).LastIndex; got < want {
			return fmt.Errorf("%v reports the last index %d, want at least %d", m, got, want)
		}
		return nil
	})
}

// progressOf returns what a leader reports about a member.
func progressOf(leader shard.RaftStatus, m *member) (_ shard.MemberProgress, listed bool) {
	for _, p := range leader.Members {
		if p.Member == m.Member {
			return p, true
		}
	}
	return shard.MemberProgress{}, false
}

// followers returns the running members that did not lead a moment ago.
func (c *cluster) followers() []*member {
	c.Helper()
	return without(c.running(), c.awaitCaughtUp(ruleServe))
}

func addLearnerRequest(m *member) request {
	return request{fmt.Sprint("AddLearner of member ", m.Member), func(ctx context.Context, db RaftDatabase) error {
		return db.AddLearner(ctx, m.Shard, m.peer())
	}}
}

func promoteRequest(m *member) request {
	return request{fmt.Sprint("Promote of member ", m.Member), func(ctx context.Context, db RaftDatabase) error {
		return db.Promote(ctx, m.Shard, m.peer())
	}}
}

func removeRequest(m *member) request {
	return request{fmt.Sprint("Remove of member ", m.Member), func(ctx context.Context, db RaftDatabase) error {
		return db.Remove(ctx, m.Shard, m.Member)
	}}
}

// addLearner passes the endpoint of a new member to the others, and adds that member to the configuration.
func (c *cluster) addLearner(m *member) {
	c.Helper()
	c.start(without(c.running(), m)...)
	c.onLeader(addLearnerRequest(m), ruleChange)
	c.awaitLeader(ruleChange, func(st shard.RaftStatus) error {
		p, listed := progressOf(st, m)
		if !listed {
			return fmt.Errorf("the leader does not list %v after AddLearner", m)
		}
		if p.Voter {
			c.fail(ruleLearner, "the leader reports %v as a voter after AddLearner", m)
		}
		return nil
	})
}

// join gives a node a new learner, and waits until that has caught up.
func (c *cluster) join(n *raftNode) *member {
	c.Helper()
	m := c.newMember(n)
	c.start(m)
	c.addLearner(m)
	c.awaitCaughtUp(ruleJoin, m)
	return m
}

func (c *cluster) promote(m *member) {
	c.Helper()
	c.awaitCaughtUp(ruleServe, c.running()...)
	c.onLeader(promoteRequest(m), ruleChange)
	c.awaitLeader(ruleChange, func(st shard.RaftStatus) error {
		if p, _ := progressOf(st, m); !p.Voter {
			return fmt.Errorf("the leader does not report %v as a voter after Promote", m)
		}
		return nil
	})
}

// grow gives a node a new voter.
func (c *cluster) grow(n *raftNode) *member {
	c.Helper()
	m := c.join(n)
	c.promote(m)
	return m
}

// transfer makes a voter the leader.
func (c *cluster) transfer(to *member) {
	c.Helper()
	r := request{fmt.Sprint("Transfer to member ", to.Member), func(ctx context.Context, db RaftDatabase) error {
		return db.Transfer(ctx, c.shard, to.peer())
	}}
	leads := func() bool {
		leader, _ := c.findLeader()
		return leader == to
	}
	c.await(ruleTransfer, func() error {
		leader := c.awaitCaughtUp(ruleServe, to)
		if leader == to {
			return nil
		}
		if err := c.call(leader.node, r, raftCallTimeout); err != nil {
			return err
		}
		watch(leads)
		if !leads() {
			return fmt.Errorf("%v does not lead after Transfer", to)
		}
		return nil
	})
}

// remove removes a member from the configuration. If that member leads, it first passes the leadership on.
func (c *cluster) remove(m *member) {
	c.Helper()
	others := without(c.running(), m)
	c.await(ruleChange, func() error {
		leader := c.awaitCaughtUp(ruleServe, others...)
		if leader == m {
			c.transfer(others[0])
			leader = others[0]
		}
		return c.call(leader.node, removeRequest(m), raftCallTimeout)
	})
	c.forget(m)
	c.awaitLeader(ruleChange, func(st shard.RaftStatus) error {
		if _, listed := progressOf(st, m); listed {
			return fmt.Errorf("the leader still lists %v after Remove", m)
		}
		return nil
	})
}

// deleteOn deletes the member that a node has of the shard.
func (c *cluster) deleteOn(n *raftNode) {
	c.Helper()
	send := func(ctx context.Context, db RaftDatabase) error { return db.Delete(ctx, c.shard) }
	c.on(n, request{"Delete", send}, ruleDelete)
	c.wantNoMember(n, "after Delete", ruleDelete)
}

func (c *cluster) wantNoMember(n *raftNode, when string, broken rule) {
	c.Helper()
	if all := c.list(n, c.shard); len(all) > 0 {
		c.fail(broken, "Status on node %s %s: got %+v, want no member", n.name, when, identities(all))
	}
}

// wantMember checks that a node lists a member without a call of Start.
func (c *cluster) wantMember(m *member, when string, broken rule) {
	c.Helper()
	if got := identities(c.list(m.node, c.shard)); !slices.Contains(got, m.Identity) {
		c.fail(broken, "Status on node %s %s: got %+v, want %+v", m.node.name, when, got, m.Identity)
	}
}

// mustStayEmpty watches a member to which no leader of its cluster sends anything.
func (c *cluster) mustStayEmpty(m *member, when string, broken rule) {
	c.Helper()
	watch(func() bool {
		if st := c.status(m); st.LastIndex != 0 || st.Leader != 0 {
			c.fail(broken, "%v has a log or a leader %s", m, when)
		}
		return false
	})
}

// mustStayBehind watches a member that has never run.
func (c *cluster) mustStayBehind(m *member, when string, broken rule) {
	c.Helper()
	watch(func() bool {
		for _, other := range c.running() {
			st := c.status(other)
			if p, _ := progressOf(st, m); p.CaughtUp && st.Leader == st.Member {
				c.fail(broken, "the leader reports %v as caught up %s", m, when)
			}
		}
		return false
	})
}

// putRequest writes a key with itself as the value.
func (c *cluster) putRequest(key string) request {
	return request{"Put", func(ctx context.Context, db RaftDatabase) error { return db.Put(ctx, c.shard, key, key) }}
}

// put writes a key with itself as the value, and returns the member that has acknowledged it.
func (c *cluster) put(key string, broken rule) (leader *member) {
	c.Helper()
	return c.onLeader(c.putRequest(key), broken)
}

func (c *cluster) wantValue(key, want, when string, broken rule) {
	c.Helper()
	var got string
	send := func(ctx context.Context, db RaftDatabase) (err error) {
		got, err = db.Get(ctx, c.shard, key)
		return err
	}
	if leader := c.onLeader(request{"Get " + when, send}, broken); got != want {
		c.fail(broken, "key %q on node %s %s: got %q, want %q", key, leader.node.name, when, got, want)
	}
}
