package shardtest

import (
	"errors"
	"time"

	"github.com/cairndb/cairn/shard"
)

// stampChecks are for a shard.Stamper.
var stampChecks = []check{
	{"StampShowsRollback", stampShowsRollback},
	{"StampOutlastsDiscardedRecords", stampOutlastsDiscardedRecords},
	{"LostCopyInheritsStamp", lostCopyInheritsStamp},
}

// hasStamps reports whether a node that has no copy yet is a shard.Stamper.
func (g *group) hasStamps(n *node) bool {
	s, ok := n.Database.(shard.Stamper)
	if !ok {
		return false
	}
	_, err := s.AdvanceStamps(g.ctx)
	return !errors.Is(err, errors.ErrUnsupported)
}

// advanceStamp returns the next stamp of an active copy, which must follow the given one. The database may need some
// time to notice that the copy is active.
func (g *group) advanceStamp(n *node, previous shard.Stamp) shard.Stamp {
	g.Helper()
	for {
		stamps, err := n.Database.(shard.Stamper).AdvanceStamps(g.ctx)
		g.must("AdvanceStamps of an active copy", n, errors.Join(err, g.ctx.Err()))
		if stamp, ok := stamps[testShard]; ok && (stamp == previous || !stamp.Includes(previous)) {
			g.Fatalf("AdvanceStamps on node %s: got %#x, want the stamp after %#x", n.name, stamp, previous)
		} else if ok {
			return stamp
		}
		<-time.After(pollInterval)
	}
}

// stampShowsRollback checks that the stamp is durable, and that it is inside the data.
func stampShowsRollback(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	first := g.advanceStamp(g.b, 0)
	backup := g.takeImage(g.b)
	g.put("b")
	second := g.advanceStamp(g.b, first)
	g.restartFrom(g.b, g.takeImage(g.b))
	if held := g.fence(g.b, g.epoch+1); held.Candidacy.Stamp != second {
		g.Fatalf("Fence after a crash: got the stamp %#x, want %#x", held.Candidacy.Stamp, second)
	}
	g.restartFrom(g.b, backup)
	if held := g.fence(g.b, g.epoch+1); held.Candidacy.Stamp.Includes(second) {
		g.Fatalf("Fence on a backup: got the stamp %#x, want one before %#x", held.Candidacy.Stamp, second)
	}
}

func stampOutlastsDiscardedRecords(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	stamp := g.advanceStamp(g.a, 0)
	g.fence(g.b, g.epoch+1)
	g.mustNotPut("diverging", "after its only follower was fenced")
	g.elect(g.b, g.c)
	g.follow(g.a)
	g.awaitCaughtUp(g.a)
	g.advanceStamp(g.a, stamp)
}

func lostCopyInheritsStamp(g *group) {
	g.elect(g.a, g.b, g.c)
	g.put("a")
	lost := g.copyFor(g.b)
	lost.Lost, lost.Stamp = true, g.advanceStamp(g.b, 0)
	g.restartFrom(g.b, image{})
	g.must("Follow", g.b, g.b.Follow(g.ctx, lost))
	g.put("b")
	g.awaitCaughtUp(g.b)
	if held := g.fence(g.b, g.epoch+1); !held.Candidacy.Stamp.Includes(lost.Stamp) {
		g.Fatalf("Fence of a copy that replaces a lost one: got the stamp %#x, want Copy.Stamp, which is %#x",
			held.Candidacy.Stamp, lost.Stamp)
	}
}
