package shardtest

import (
	"context"
	"slices"

	"github.com/cairndb/cairn/shard"
)

// inSyncChecks apply to a database with the capability shard.InSync.
var inSyncChecks = []check{
	{"WriteNeedsAllVoters", writeNeedsAllVoters},
	{"LeadIsRepeatedWithFewerVoters", leadIsRepeatedWithFewerVoters},
	{"RemovalOfStalledVoterReleasesWrite", removalOfStalledVoterReleasesWrite},
	{"ConfirmWaitsForNewVoter", confirmWaitsForNewVoter},
	{"LowerGenerationsAreIgnored", lowerGenerationsAreIgnored},
	{"CancelledLeadCreatesNoCopy", cancelledLeadCreatesNoCopy},
	{"LeadReplacesStoredVoters", leadReplacesStoredVoters},
	{"ShorterLogTakesOver", shorterLogTakesOver},
	{"AllChangesWithinEpoch", allChangesWithinEpoch},
}

func writeNeedsAllVoters(g *group) {
	g.requireAll(g.a, g.b, g.c)
	g.elect(g.a, g.b, g.c)
	g.put("a")
	g.fence(g.c, g.epoch+1)
	g.mustNotPut("b", "that only a majority has, although Copy.All is set")
}

// leadIsRepeatedWithFewerVoters has a voter, node b, that never connects.
func leadIsRepeatedWithFewerVoters(g *group) {
	g.requireAll(g.a, g.b)
	g.beginEpoch(g.a)
	ctx, cancel := context.WithCancel(g.ctx)
	defer cancel()
	returned := g.background(ctx, g.lead)
	g.awaitStalled(g.b, "Lead", returned)
	cancel()
	<-returned
	g.requireAll(g.a)
	g.must("Lead with fewer voters", g.a, g.lead(g.ctx))
	g.put("a")
}

func removalOfStalledVoterReleasesWrite(g *group) {
	g.requireAll(g.a, g.b)
	g.elect(g.a, g.b)
	g.fence(g.b, g.epoch+1)
	returned := g.background(g.ctx, func(ctx context.Context) error { return g.a.Put(ctx, testShard, "a", "a") })
	g.awaitStalled(g.b, "Put", returned)
	g.mustNotPut("b", "without a stalled voter that Cairn has not removed")
	g.requireAll(g.a)
	g.must("Confirm", g.a, g.confirm(g.ctx))
	g.must("Put that waited for a removed voter", g.a, <-returned)
	g.wantValue("a", "a")
}

func confirmWaitsForNewVoter(g *group) {
	g.requireAll(g.a)
	g.elect(g.a)
	g.put("a")
	g.requireAll(g.a, g.b)
	g.mustNot("Confirm returned before a new voter had the acknowledged writes", g.confirm)
	g.follow(g.b)
	g.must("Confirm", g.a, g.confirm(g.ctx))
	g.fence(g.b, g.epoch+1)
	g.mustNotPut("b", "without a voter that Confirm had added")
	g.requireAll(g.b)
	g.elect(g.b)
	g.wantValue("a", "a")
}

func lowerGenerationsAreIgnored(g *group) {
	g.requireAll(g.a)
	g.elect(g.a, g.b)
	late := g.copyFor(g.a)
	g.requireAll(g.a, g.b)
	g.must("Confirm", g.a, g.confirm(g.ctx))
	g.fence(g.b, g.epoch+1)
	for _, call := range []func(context.Context, shard.Copy) error{g.a.Lead, g.a.Confirm} {
		ctx, cancel := context.WithTimeout(g.ctx, g.refusalWait)
		_ = call(ctx, late) // it may fail, or do nothing
		cancel()
		g.mustNotPut("a", "by the voters of a late Lead or Confirm with a lower Generation")
	}
}

// cancelledLeadCreatesNoCopy checks a Lead that arrives after Drop has deleted the accepted epoch. The empty copy would
// make its former followers discard their logs.
func cancelledLeadCreatesNoCopy(g *group) {
	g.requireAll(g.a)
	g.elect(g.a)
	g.must("Drop", g.a, g.a.Drop(g.ctx, testShard))
	ended, cancel := context.WithCancel(g.ctx)
	cancel()
	_ = g.a.Lead(ended, g.copyFor(g.a)) // it may fail, or do nothing
	if s, exists := g.status(g.a); exists && !s.Held.Missing {
		g.Fatalf("a Lead whose context had ended created a copy: %+v", s)
	}
}

func leadReplacesStoredVoters(g *group) {
	g.requireAll(g.a)
	g.elect(g.a, g.b)
	g.put("a")
	g.restart(g.a)
	g.requireAll(g.a, g.b)
	g.elect(g.a, g.b)
	g.fence(g.b, g.epoch+1)
	g.mustNotPut("b", "by the voters from before its restart")
}

// shorterLogTakesOver checks that any voter can lead, even if all the others have more records.
func shorterLogTakesOver(g *group) {
	g.requireAll(g.a, g.b, g.c)
	g.elect(g.a, g.b, g.c)
	g.put("a")
	g.fence(g.c, g.epoch+1)
	g.mustNotPut("diverging", "that only a majority has, although Copy.All is set")
	g.elect(g.c, g.a, g.b)
	g.put("b")
	g.elect(g.b, g.a, g.c)
	g.wantValue("a", "a")
	g.wantValue("b", "b")
	g.wantValue("diverging", "")
}

// allChangesWithinEpoch takes the steps with which Cairn prepares a serving group for a witness, and the step back.
func allChangesWithinEpoch(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	g.requireAll(g.a, g.b, g.c)
	g.mustNot("Confirm with Copy.All returned before every voter had the acknowledged writes", g.confirm)
	g.follow(g.c)
	g.must("Confirm", g.a, g.confirm(g.ctx))
	g.fence(g.c, g.epoch+1)
	g.mustNotPut("b", "that only a majority has, after a Confirm with Copy.All")
	g.all = false
	g.changeMembers(g.members...)
	g.put("c")
}

// requireAll starts a generation in which a write needs exactly the given members. It does not tell the database.
func (g *group) requireAll(voters ...*node) {
	g.all, g.generation = true, g.generation+1
	for _, n := range g.members {
		n.Voter = slices.Contains(voters, n)
	}
}

// background starts a call, and returns a channel for its result. The call ends before the databases are closed.
func (g *group) background(ctx context.Context, call func(context.Context) error) <-chan error {
	ctx, cancel := context.WithCancel(ctx)
	returned := make(chan error, 1)
	go func() {
		returned <- call(ctx)
		close(returned)
	}()
	g.Cleanup(func() {
		cancel()
		<-returned
	})
	return returned
}

// awaitStalled waits until the leader reports a voter for which a call waits as stalled. Like Cairn, it reads the
// status only after Copy.Notify.
func (g *group) awaitStalled(n *node, call string, returned <-chan error) {
	g.Helper()
	ctx, cancel := context.WithTimeout(g.ctx, g.stallWait)
	defer cancel()
	isStalled := func(f shard.Follower) bool { return f.Replica == n.Replica && f.Stalled }
	for {
		select {
		case <-g.leader.notified:
			if s, _ := g.status(g.leader); slices.ContainsFunc(s.Followers, isStalled) {
				return
			}
		case err := <-returned:
			g.Fatalf("%s returned %v, want it to wait for the voter on node %s", call, err, n.name)
		case <-ctx.Done():
			g.Fatalf("%s waits for node %s, but the leader does not report it as Stalled and call Notify", call, n.name)
		}
	}
}
