package shardtest

import (
	"context"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/shard"
)

// This file checks how the members of a shard.Raft are created, restarted and deleted.

// foundersElectLeader starts the third founder only when the cluster already serves.
func foundersElectLeader(c *cluster) {
	founders := c.newFounders(c.a, c.b, c.c)
	c.start(founders[0])
	c.mustRefuse(c.a, c.putRequest("a"), "while only one of three founders ran", ruleBootstrap)
	c.start(founders[1])
	c.put("a", ruleServe)
	c.awaitVoters(ruleBootstrap, founders...)
	c.start(founders[2])
	c.awaitCaughtUp(ruleBootstrap, founders...)
	c.awaitAgreement()
	c.transfer(founders[2])
	c.wantValue("a", "a", "after a late founder has become the leader", ruleKeepWrites)
}

// awaitAgreement waits until all running members report the same leader and term.
func (c *cluster) awaitAgreement() {
	c.Helper()
	c.awaitLeader(ruleTerm, func(leader shard.RaftStatus) error {
		for _, m := range c.running() {
			if leader.Term == 0 || m.known.Leader != leader.Member || m.known.Term != leader.Term {
				return fmt.Errorf("%v does not report the leader %d in a common term above 0", m, leader.Member)
			}
		}
		return nil
	})
}

func startSurvivesCrash(c *cluster) {
	founders := c.newFounders(c.a, c.b, c.c)
	all := append(slices.Clone(founders), c.newMember(c.d))
	for _, m := range all {
		c.start(m)
		c.crash(m.node)
	}
	for _, m := range all {
		c.restart(m.node)
		c.wantMember(m, "after Start and a crash", ruleRestart)
	}
	c.awaitVoters(ruleRestart, founders...)
	c.put("a", ruleRestart)
}

func repeatedStartIgnoresMode(c *cluster) {
	founders := c.bootstrap(c.a, c.b)
	c.put("a", ruleServe)
	joiner := c.newMember(c.c)
	c.start(joiner)
	for _, mode := range []shard.StartMode{shard.Bootstrap, shard.Recover, shard.Join} {
		for _, m := range c.members {
			m.mode, m.voters = mode, []shard.Peer{m.peer()}
			if mode == shard.Join {
				m.voters = nil
			}
			c.start(m)
		}
	}
	c.mustStayEmpty(joiner, "although its first Start had the mode Join", ruleJoin+" "+ruleRepeatedStart)
	c.awaitVoters(ruleRepeatedStart, founders...)
	c.wantValue("a", "a", "after Start was repeated with each mode", ruleRepeatedStart)
}

func startRefusesSecondMember(c *cluster) {
	first := c.bootstrap(c.a)[0]
	c.put("a", ruleServe)
	successor := c.newMember(c.a)
	c.forget(successor)
	recreated := c.newCluster(c.shard, c.id+1, c.firstMember)
	founder := recreated.newFounders(c.a)[0]
	for range 2 {
		const when = "although that node has another member of the shard"
		c.mustRefuse(c.a, c.startRequest(successor), when, ruleOneMember)
		c.mustRefuse(c.a, recreated.startRequest(founder), when, ruleOneMember)
		c.wantMember(first, "after Start has refused another member", ruleOneMember)
		c.wantValue("a", "a", "after Start has refused another member", ruleOneMember)
		c.restart(c.a)
		c.wantMember(first, "after a restart", ruleRestart)
	}
}

// membersRestartWithoutStart leaves out one founder at the end, so that the quorum needs the member that has joined.
func membersRestartWithoutStart(c *cluster) {
	c.bootstrap(c.a, c.b)
	c.grow(c.c)
	c.stop(c.b)
	c.put("a", ruleServe)
	c.restart(c.a, c.c)
	for _, m := range c.running() {
		c.wantMember(m, "after a restart", ruleRestart)
	}
	c.wantValue("a", "a", "after a restart without Start", ruleRestart)
	c.put("b", ruleRestart)
	c.awaitVoters(ruleRestart, c.members...)
}

// deleteForgetsMember drops the group twice. Only the first time does the node restart before it gets a new member.
func deleteForgetsMember(c *cluster) {
	c.deleteOn(c.a)
	c.bootstrap(c.a)
	for _, restarts := range []bool{true, false} {
		c.put("dropped", ruleServe)
		c.deleteOn(c.a)
		c.deleteOn(c.a) // Cairn repeats calls
		c.mustRefuse(c.a, c.putRequest("a"), "after Delete", ruleDelete)
		if restarts {
			c.crash(c.a)
			c.restart(c.a)
			c.wantNoMember(c.a, "after Delete and a restart", ruleDelete)
		}
		c = c.newCluster(c.shard, c.id+1, c.firstMember)
		c.bootstrap(c.a)
		c.wantValue("dropped", "", "after the group was created again", ruleDelete)
	}
}

// shardsAreIndependent runs two shards of one group, which have the same Cluster and the same member IDs.
func shardsAreIndependent(c *cluster) {
	other := c.newCluster(c.shard+1, c.id, c.firstMember)
	c.start(c.newFounders(c.a, c.b)...)
	other.wantNoMember(c.a, "for a shard that was not started", ruleStatus)
	other.bootstrap(c.a, c.b)
	for _, ids := range [][]shard.ID{nil, {c.shard, other.shard, other.shard + 1}} {
		got := identities(c.list(c.a, ids...))
		want := []shard.Identity{c.members[0].Identity, other.members[0].Identity}
		if len(got) != len(want) || !slices.Contains(got, want[0]) || !slices.Contains(got, want[1]) {
			c.fail(ruleStatus, "Status of the shards %v on node a: got %+v, want %+v", ids, got, want)
		}
	}
	c.put("a", ruleShards)
	other.wantValue("a", "", "after a write to another shard", ruleShards)
	other.deleteOn(c.a)
	other.deleteOn(c.b)
	c.wantValue("a", "a", "after another shard was deleted", ruleShards)
}

// setAsideKeepsData rebuilds a copy in place.
func setAsideKeepsData(c *cluster) {
	if !isKeeper(c.Context(), c.c.db) {
		c.Skip("the database does not implement shard.Keeper")
	}
	old := c.bootstrap(c.a, c.b, c.c)[2]
	c.put("a", ruleServe)
	c.awaitLog(old)
	c.remove(old)
	setAside := func(ctx context.Context, db RaftDatabase) error {
		return db.(shard.Keeper).SetAside(ctx, c.shard, nil /* note */)
	}
	for range 2 { // Cairn repeats calls
		c.on(c.c, request{"SetAside", setAside}, ruleKeeper)
		c.wantNoMember(c.c, "after SetAside", ruleKeeper)
	}
	c.restart(c.c)
	c.wantNoMember(c.c, "after SetAside and a restart", ruleKeeper)
	c.deleteOn(c.c)
	c.transfer(c.grow(c.c))
	c.wantValue("a", "a", "after the copy was rebuilt", ruleKeepWrites)

	c.deleteKept(c.c, "..")
	kept := c.listKept(c.c)
	if len(kept) != 1 || !isComplete(kept[0], c.shard) {
		c.fail(ruleKeeper, "ListKept after SetAside and Delete: got %+v, want one entry for shard %d", kept, c.shard)
	}
	c.deleteKept(c.c, kept[0].Name)
	if kept := c.listKept(c.c); len(kept) > 0 {
		c.fail(ruleKeeper, "ListKept after DeleteKept: got %+v, want no entry", kept)
	}
}

func (c *cluster) listKept(n *raftNode) (kept []shard.Kept) {
	c.Helper()
	send := func(ctx context.Context, db RaftDatabase) (err error) {
		kept, err = db.(shard.Keeper).ListKept(ctx)
		return err
	}
	c.on(n, request{"ListKept", send}, ruleKeeper)
	return kept
}

func (c *cluster) deleteKept(n *raftNode, name string) {
	c.Helper()
	send := func(ctx context.Context, db RaftDatabase) error { return db.(shard.Keeper).DeleteKept(ctx, name) }
	c.on(n, request{fmt.Sprintf("DeleteKept of %q", name), send}, ruleKeeper)
}
