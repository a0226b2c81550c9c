package shardtest

import (
	"context"

	"github.com/cairndb/cairn/shard"
)

type check struct {
	name string
	run  func(*group)
}

var checks = []check{
	{"LowerEpochsAreRefused", lowerEpochsAreRefused},
	{"LeadWaitsForMajority", leadWaitsForMajority},
	{"FencedFollowerDoesNotAcknowledge", fencedFollowerDoesNotAcknowledge},
	{"OnlyLeaderWithLeaseServes", onlyLeaderWithLeaseServes},
	{"FailoverKeepsAcknowledgedWrites", failoverKeepsAcknowledgedWrites},
	{"FollowerDiscardsDivergingRecords", followerDiscardsDivergingRecords},
	{"YieldWaitsForSuccessor", yieldWaitsForSuccessor},
	{"CopyMoves", copyMoves},
	{"ConfirmChangesQuorum", confirmChangesQuorum},
	{"ObserverDoesNotAcknowledge", observerDoesNotAcknowledge},
	{"LostCopyDoesNotUnderstate", lostCopyDoesNotUnderstate},
	{"DroppedFollowerDoesNotAcknowledge", droppedFollowerDoesNotAcknowledge},
	{"DroppedLeaderGetsNoAcknowledgement", droppedLeaderGetsNoAcknowledgement},
}

func lowerEpochsAreRefused(g *group) {
	g.elect(g.a, g.b)
	if held := g.fence(g.c, g.epoch); !held.Missing {
		g.Fatalf("Fence without a copy: got %+v, want Missing", held)
	}
	for _, when := range []string{"", " after a restart"} {
		for _, n := range g.members {
			if when != "" {
				g.restart(n)
			}
			old := g.copyFor(n)
			old.Epoch--
			where := " succeeded at a lower epoch on node " + n.name + when
			g.mustNot("Fence"+where, func(ctx context.Context) error {
				_, err := n.Fence(ctx, testShard, old.Epoch)
				return err
			})
			g.mustNot("Follow"+where, func(ctx context.Context) error { return n.Follow(ctx, old) })
			// Make the node the only member, so that Lead cannot fail merely for lack of a majority.
			old.Leader, old.Members = n.Member, []shard.Member{n.Member}
			g.mustNot("Lead"+where, func(ctx context.Context) error { return n.Lead(ctx, old) })
		}
		if when == "" {
			g.put("a") // the refused calls have changed nothing
		}
	}
}

func leadWaitsForMajority(g *group) {
	g.beginEpoch(g.a)
	g.mustNot("Lead returned before a majority had its first record", g.lead)
	g.elect(g.a, g.b)
	if held := g.fence(g.b, g.epoch+1); held.Position.Epoch != g.epoch {
		g.Fatalf("the only follower is at %+v after Lead, want a record of epoch %d", held.Position, g.epoch)
	}
}

func fencedFollowerDoesNotAcknowledge(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	fenced := g.fence(g.b, g.epoch+1)
	g.mustNotPut("b", "after its only follower was fenced")
	ctx, cancel := context.WithTimeout(g.ctx, g.refusalWait)
	defer cancel()
	if got, err := g.a.Get(ctx, testShard, "b"); err == nil && got != "" {
		g.Fatalf("a read returned a write that no majority has")
	}
	if held := g.fence(g.b, g.epoch+1); held.Position != fenced.Position {
		g.Fatalf("a fenced copy moved from %+v to %+v", fenced.Position, held.Position)
	}
}

func onlyLeaderWithLeaseServes(g *group) {
	g.elect(g.a, g.b, g.c)
	g.put("a")
	g.mustNot("a follower acknowledged a write", func(ctx context.Context) error {
		return g.b.Put(ctx, testShard, "b", "b")
	})
	g.lease.Store(0)
	g.mustNotServe("while Copy.Leads returned false")
	g.lease.Store(uint64(g.epoch))
	g.wantValue("a", "a")
	g.restart(g.a)
	g.mustNotServe("after a restart, without a call of Lead")
}

func failoverKeepsAcknowledgedWrites(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	g.follow(g.b) // Cairn repeats calls
	g.put("b")
	leader, _ := g.status(g.a)
	g.stop(g.a)
	g.restart(g.b)
	if held := g.fence(g.b, g.epoch+1); !held.Whole || before(held.Position, leader.Held.Position) {
		g.Fatalf("the only follower holds %+v after a restart, want a whole copy at %+v", held, leader.Held.Position)
	}
	g.elect(g.b, g.c)
	g.wantValue("a", "a")
	g.wantValue("b", "b")
}

func followerDiscardsDivergingRecords(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	g.fence(g.b, g.epoch+1)
	for range 3 { // the old log becomes longer than the new one
		g.mustNotPut("diverging", "after its only follower was fenced")
	}
	g.elect(g.b, g.c)
	g.put("b")
	g.follow(g.a)
	g.awaitCaughtUp(g.a)
	g.yield(g.a)
	g.elect(g.a, g.b)
	g.wantValue("a", "a")
	g.wantValue("b", "b")
	g.wantValue("diverging", "")
}

func yieldWaitsForSuccessor(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	g.mustNot("Yield returned before the successor had a copy", func(ctx context.Context) error {
		_, err := g.a.Yield(ctx, testShard, g.epoch, g.c.Member)
		return err
	})
	g.must("Lead after a failed Yield", g.a, g.lead(g.ctx))
	g.put("b")
	g.follow(g.c)
	g.awaitCaughtUp(g.c)
	closed := g.yield(g.c)
	g.mustNotServe("after Yield")
	if held := g.fence(g.c, g.epoch+1); !held.Whole || held.Position != closed {
		g.Fatalf("the successor holds %+v, want a whole copy at %+v, which Yield returned", held, closed)
	}
	g.elect(g.c, g.a)
	g.wantValue("b", "b")
}

// copyMoves takes the steps with which Cairn moves a copy from node c to node d.
func copyMoves(g *group) {
	g.elect(g.a, g.b, g.c)
	g.put("a")
	g.awaitCaughtUp(g.c)
	g.changeMembers(g.a, g.b, g.c, g.d)
	g.follow(g.d)
	g.awaitCaughtUp(g.d)
	g.c.Leaving, g.d.Voter, g.d.Joining = true, true, true
	g.changeMembers(g.a, g.b, g.c, g.d)
	g.put("b")
	g.d.Joining = false
	g.changeMembers(g.a, g.b, g.d)
	for range 2 { // Cairn repeats calls
		g.must("Drop", g.c, g.c.Drop(g.ctx, testShard))
	}
	g.stop(g.b)
	g.put("c")
	g.restart(g.c)
	if s, exists := g.status(g.c); exists {
		g.Fatalf("Status after Drop and a restart: got %+v, want no copy", s)
	}
	g.stop(g.a)
	g.restart(g.b)
	g.elect(g.d, g.b)
	for _, key := range []string{"a", "b", "c"} {
		g.wantValue(key, key)
	}
}

// confirmChangesQuorum starts to move a copy from node b to node d, while node c is down.
func confirmChangesQuorum(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	g.changeMembers(g.a, g.b, g.c, g.d)
	late := g.copyFor(g.a)
	g.b.Leaving, g.d.Voter, g.d.Joining = true, true, true
	g.generation++
	g.mustNot("Confirm returned before a majority of the new voters had the acknowledged writes", g.confirm)
	g.follow(g.d)
	g.must("Confirm", g.a, g.confirm(g.ctx))
	g.put("b")
	g.fence(g.d, g.epoch+1)
	g.mustNotPut("c", "without a majority of the new voters")
	ctx, cancel := context.WithTimeout(g.ctx, g.refusalWait)
	defer cancel()
	_ = g.a.Confirm(ctx, late) // it may fail, or do nothing
	g.mustNotPut("d", "by the members of a late Confirm with a lower Generation")
}

func observerDoesNotAcknowledge(g *group) {
	g.elect(g.a, g.b)
	g.d.Observer = true
	g.changeMembers(g.a, g.b, g.c, g.d)
	g.put("a")
	g.follow(g.d)
	g.awaitCaughtUp(g.d)
	g.fence(g.b, g.epoch+1)
	g.mustNotPut("b", "that only an observer has received")
}

// lostCopyDoesNotUnderstate checks that a copy whose disk was lost does not report a position below what it had
// acknowledged. Here only nodes a and b have a write. If b reported an empty log, b and c could elect a leader that
// lacks the write.
func lostCopyDoesNotUnderstate(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	acknowledged := g.fence(g.a, g.epoch+1).Position
	g.stop(g.a)
	g.stop(g.b)
	g.b.dir = g.TempDir()
	g.restart(g.b)
	lost := g.copyFor(g.b)
	lost.Lost = true
	g.must("Follow", g.b, g.b.Follow(g.ctx, lost))
	g.restart(g.b)
	g.follow(g.b) // Lost is set only once
	held, err := g.b.Fence(g.ctx, testShard, g.epoch+1)
	if err == nil && !held.Missing && (held.Whole || before(held.Position, acknowledged)) {
		g.Fatalf(
			"Fence of a lost copy that has not reached a leader: got %+v, want an error, because it had acknowledged %+v",
			held, acknowledged)
	}
	g.restart(g.a)
	g.elect(g.a, g.b, g.c)
	g.awaitCaughtUp(g.b)
	g.yield(g.b)
	g.elect(g.b, g.c)
	g.wantValue("a", "a")
}

// droppedFollowerDoesNotAcknowledge checks that a leader compares Copy.GroupID. Node b has missed the drop of its
// group.
func droppedFollowerDoesNotAcknowledge(g *group) {
	g.elect(g.a, g.b)
	old := g.copyFor(g.b)
	g.stop(g.b)
	g.recreate(g.a)
	g.fence(g.a, g.epoch)
	g.follow(g.c)
	g.must("Lead", g.a, g.lead(g.ctx))
	g.put("a")
	g.fence(g.c, g.epoch+1)
	g.restart(g.b)
	_ = g.b.Follow(g.ctx, old) // it may notice that its leader belongs to another group
	g.mustNotPut("b", "that only a follower of a dropped group can have: compare Copy.GroupID")
}

// droppedLeaderGetsNoAcknowledgement checks the other direction. Node a has missed the drop, and still leads the old
// group. Cairn has also chosen node a to lead the new group, but so far has told only the follower b.
func droppedLeaderGetsNoAcknowledgement(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	g.recreate(g.b)
	_ = g.b.Follow(g.ctx, g.copyFor(g.b)) // it may notice that its leader belongs to another group
	g.mustNotPut("b", "of a dropped group, with a follower of the new group: compare Copy.GroupID")
	if s, _ := g.status(g.b); s.Held.Position != (shard.Position{}) {
		g.Fatalf("a new copy is at %+v, with records of a dropped group: compare Copy.GroupID", s.Held.Position)
	}
}
