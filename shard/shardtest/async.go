package shardtest

import (
	"context"

	"github.com/cairndb/cairn/shard"
)

// asyncChecks run with shard.Mode.Async. They allow all that it relaxes, and require none of it.
var asyncChecks = []check{
	{"AsyncLowerEpochsAreRefused", asynchronously(lowerEpochsAreRefused)},
	{"AsyncOnlyLeaderWithLeaseServes", asynchronously(onlyLeaderWithLeaseServes)},
	{"AsyncConfirmWaitsForMajority", asynchronously(confirmWaitsForMajority)},
	{"AsyncFailoverKeepsConfirmedWrites", asynchronously(failoverKeepsConfirmedWrites)},
	{"AsyncHandOverKeepsAllWrites", asynchronously(handOverKeepsAllWrites)},
	{"AsyncRestartedCopyDoesNotUnderstate", asynchronously(restartedCopyDoesNotUnderstate)},
}

func asynchronously(check func(*group)) func(*group) {
	return func(g *group) {
		g.async = true
		check(g)
	}
}

func confirmWaitsForMajority(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	g.changeMembers(g.a, g.b, g.c, g.d)
	fenced := g.fence(g.b, g.epoch+1)
	g.put("b")
	g.generation++
	g.mustNot("Confirm returned before a majority had the acknowledged writes", g.confirm)
	if held := g.fence(g.b, g.epoch+1); held.Position != fenced.Position {
		g.Fatalf("a fenced copy moved from %+v to %+v", fenced.Position, held.Position)
	}
	g.follow(g.c)
	g.must("Confirm", g.a, g.confirm(g.ctx))
}

func failoverKeepsConfirmedWrites(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	g.changeMembers(g.members...)
	g.stop(g.a)
	g.elect(g.b, g.c)
	g.wantValue("a", "a")
}

func handOverKeepsAllWrites(g *group) {
	g.elect(g.a, g.b, g.c)
	g.awaitCaughtUp(g.c)
	g.put("a")
	g.lease.Store(0) // the right to serve ends first
	closed := g.yield(g.c)
	g.mustNot("the leader acknowledged a write after Yield", func(ctx context.Context) error {
		return g.a.Put(ctx, g.id, "b", "b")
	})
	if held := g.fence(g.c, g.epoch+1); !held.Whole || held.Position != closed {
		g.Fatalf("the successor holds %+v, want a whole copy at %+v, which Yield returned", held, closed)
	}
	g.elect(g.c, g.a)
	g.wantValue("a", "a")
}

// restartedCopyDoesNotUnderstate checks that a copy which has lost records in a restart says so, until it has caught
// up.
func restartedCopyDoesNotUnderstate(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	g.changeMembers(g.members...)
	had := g.fence(g.b, g.epoch+1).Position
	g.restart(g.b)
	if held := g.fence(g.b, g.epoch+1); before(held.Position, had) && !held.Async.RolledBack {
		g.Fatalf("Fence after a restart: got %+v, want the position %+v, or RolledBack", held, had)
	}
	g.elect(g.a, g.b)
	for s, _ := g.status(g.b); s.Held.Async.RolledBack || s.Held.Position == (shard.Position{}); s, _ = g.status(g.b) {
		g.pause("a copy that follows still reports RolledBack")
	}
}
