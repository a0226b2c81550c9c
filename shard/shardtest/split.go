package shardtest

import (
	"context"
	"slices"
	"time"

	"github.com/cairndb/cairn/shard"
)

// splitChecks run in a group that is partitioned by key.
var splitChecks = []check{
	{"CutsKeepData", cutsKeepData},
	{"PrepareCutChangesNothing", prepareCutChangesNothing},
	{"CutNeedsExactPositions", cutNeedsExactPositions},
	{"RepeatedCutChangesNothing", repeatedCutChangesNothing},
	{"CutSurvivesCrash", cutSurvivesCrash},
	{"CancelledCutIsAtomic", cancelledCutIsAtomic},
	{"ResultsAreIndependent", resultsAreIndependent},
	{"CutCopiesNoData", cutCopiesNoData},
	{"CutTimeIsIndependentOfSize", cutTimeIsIndependentOfSize},
	{"PartialCopyReportsNoPosition", partialCopyReportsNoPosition},
	{"SplitKeyHalvesBytes", splitKeyHalvesBytes},
	{"SplitKeyHalvesLoad", splitKeyHalvesLoad},
	{"HotKeyStopsSplitting", hotKeyStopsSplitting},
}

// hashChecks are the splitChecks that also run in a group that is partitioned by hash.
var hashChecks = []check{
	{"CutsKeepDataByHash", cutsKeepData},
	{"SplitKeyHalvesBytesByHash", splitKeyHalvesBytes},
	{"HotKeyStopsSplittingByHash", hotKeyStopsSplitting},
}

// cutsKeepData lets a former follower lead after each cut, because a follower may not have applied its last records.
func cutsKeepData(g *group) {
	g.elect(g.a, g.b, g.c)
	g.writeSome()
	left, right := g.split(g.b, g.a, g.c)
	for _, half := range []*group{left, right} {
		half.wantValues("after a split")
		half.writeSome() // the merge must not revive the old values from an untrimmed other half
	}
	left.yield(g.a)
	left.elect(g.a, g.b, g.c)
	left.mustNotPut(right.keys[0], "of a key outside its span")
	right.mustNotPut(left.keys[0], "of a key outside its span")
	right.writeSome() // the merged log starts at the left source's epoch, and at the right source's offset
	whole := planMerge(left, right).complete(g.c, g.a, g.b)[0]
	whole.wantValues("after a merge")
	whole.writeSome()
	g.restart(g.c)
	whole.elect(g.c, g.a)
	whole.wantValues("after a merge and a restart")
}

func prepareCutChangesNothing(g *group) {
	g.elect(g.a, g.b)
	g.writeSome()
	abandoned, c := g.planSplitAt(g.routingKey(g.keys[1])), g.planSplit()
	abandoned.prepare(g.a, g.b)
	c.prepare(g.a, g.b, g.b) // Cairn repeats calls
	g.wantValues("after PrepareCut")
	g.writeSome()
	c.stopSources(g.a, g.b)
	abandoned.wantSources(g.b, "after PrepareCut")
	g.restart(g.b)
	g.must("Cut after PrepareCut and a restart", g.b, g.b.splitter().Cut(g.ctx, c.argument()))
	c.apply(g.a)
	c.openResults(g.b, g.a)
	for _, half := range c.to {
		half.wantValues("after a write between PrepareCut and Cut")
	}
}

// splitThenMerge stops a shard for a split, and then its halves for a merge. apply must cut the copies of node a.
func splitThenMerge(g *group, apply func(cut)) {
	g.leadAlone()
	run := func(c cut) []*group {
		c.prepare(g.a)
		c.writeSome()
		c.stopSources(g.a)
		apply(c)
		c.openResults(g.a)
		for _, result := range c.to {
			result.wantValues("after Cut")
		}
		return c.to
	}
	halves := run(g.planSplit())
	run(planMerge(halves[0], halves[1]))
}

func cutNeedsExactPositions(g *group) {
	splitThenMerge(g, func(c cut) {
		for i, source := range c.from {
			for _, wrong := range []shard.Position{
				{Epoch: source.end.Epoch, Offset: source.end.Offset + 1},
				{Epoch: source.end.Epoch, Offset: source.end.Offset - 1},
				{Epoch: source.end.Epoch + 1, Offset: source.end.Offset},
			} {
				arg := c.argument()
				arg.From[i].Position = wrong
				if g.a.splitter().Cut(g.ctx, arg) == nil {
					g.Fatalf("Cut at %+v succeeded, although the source's log ends at %+v", wrong, source.end)
				}
				c.wantSources(g.a, "after a failed Cut")
			}
		}
		if g.d.splitter().Cut(g.ctx, c.argument()) == nil {
			g.Fatalf("Cut succeeded on a node without a copy")
		}
		c.wantCopies(g.d, nil, "after a failed Cut")
		c.apply(g.a)
	})
}

func repeatedCutChangesNothing(g *group) {
	splitThenMerge(g, func(c cut) {
		c.apply(g.a)
		g.restart(g.a)
		g.must("repeated Cut", g.a, g.a.splitter().Cut(g.ctx, c.argument()))
		c.openResults(g.a)
		c.to[0].writeSome()
		g.must("repeated Cut", g.a, g.a.splitter().Cut(g.ctx, c.argument()))
		c.to[0].wantValues("after a repeated Cut")
	})
}

// cutSurvivesCrash restarts the node from each state that its files had during Cut.
func cutSurvivesCrash(g *group) {
	splitThenMerge(g, func(c cut) {
		images := g.recordImages(g.a, func() error { return g.a.splitter().Cut(g.ctx, c.argument()) })
		g.restartFrom(g.a, images[len(images)-1])
		c.wantResults(g.a, "after Cut and a crash")
		for _, image := range images[:len(images)-1] {
			g.restartFrom(g.a, image)
			c.wantAllOrNothing("after a crash during Cut")
			c.apply(g.a)
			c.openResults(g.a)
			for _, result := range c.to {
				result.wantValues("after a crash during Cut")
			}
		}
	})
}

func cancelledCutIsAtomic(g *group) {
	splitThenMerge(g, func(c cut) {
		ctx, cancel := context.WithCancel(g.ctx)
		cancel()
		_ = g.a.splitter().Cut(ctx, c.argument()) // it may fail or succeed
		c.wantAllOrNothing("after a cancelled Cut")
		c.apply(g.a)
	})
}

func (c cut) wantAllOrNothing(when string) {
	c.Helper()
	if c.hasCopy(c.a) {
		c.wantSources(c.a, when)
	} else {
		c.wantResults(c.a, when)
	}
}

// resultsAreIndependent checks that no call for one shard affects another one, although they may share files.
func resultsAreIndependent(g *group) {
	g.elect(g.a, g.b)
	g.writeSome()
	c := g.planSplit()
	c.prepare(g.a, g.b)
	c.stopSources(g.a, g.b)
	g.fence(g.b, g.epoch+10) // by a candidate that has not seen the split
	c.apply(g.a, g.b)
	left, right := c.to[0], c.to[1]
	_, err := g.b.Fence(g.ctx, left.id, left.epoch+1)
	g.must("Fence of a result below the accepted epoch of its source", g.b, err)
	g.must("Drop", g.b, g.b.Drop(g.ctx, g.id))
	c.wantResults(g.b, "after a Drop of the source")
	c.openResults(g.a, g.b)

	// The left half leaves node b, and returns as a new copy. It must still merge with the right half there.
	left.follow(g.c)
	left.awaitCaughtUp(g.c)
	g.must("Drop", g.b, g.b.Drop(g.ctx, left.id))
	if !right.hasCopy(g.b) {
		g.Fatalf("a Drop of one half has deleted the other half")
	}
	left.writeSome()
	left.elect(g.a, g.b, g.c)
	planMerge(left, right).complete(g.b, g.a)[0].wantValues("after one half was dropped, copied again and merged")
}

func cutCopiesNoData(g *group) {
	g.elect(g.a, g.b)
	g.write(mediumShardBytes/keyCount, g.keys...)
	before := g.traffic.bytes.Load()
	planMerge(g.split(g.a, g.b)).complete(g.a, g.b)[0].awaitCaughtUp(g.b)
	if sent := g.traffic.bytes.Load() - before; sent > mediumShardBytes/8 {
		g.Fatalf("the nodes exchanged %d bytes for a split and a merge of %d bytes: followers must keep their data",
			sent, mediumShardBytes)
	}
}

// cutTimeIsIndependentOfSize compares the fastest cuts of a large shard with typical cuts of an empty one. So a busy
// machine fails a correct database only if it delays every attempt.
func cutTimeIsIndependentOfSize(g *group) {
	g.leadAlone()
	timed := func(c cut) time.Duration {
		c.prepare(g.a)
		c.stopSources(g.a)
		start := time.Now()
		g.must("Cut", g.a, g.a.splitter().Cut(g.ctx, c.argument()))
		defer c.openResults(g.a)
		return time.Since(start)
	}
	splitAndMerge := func() time.Duration {
		split := g.planSplit()
		took := timed(split)
		merge := planMerge(split.to[0], split.to[1])
		g = merge.to[0]
		return took + timed(merge)
	}
	small := []time.Duration{splitAndMerge(), splitAndMerge(), splitAndMerge()}
	slices.Sort(small)
	g.write(largeShardBytes/keyCount, g.keys...)
	var large []time.Duration
	for attempt := range g.cutAttempts {
		pause(g.ctx, time.Duration(attempt)*pollInterval) // the disk may still be busy with the data
		large = append(large, splitAndMerge())
		if slices.Min(large) <= 2*small[1]+cutTolerance {
			return
		}
	}
	g.Fatalf("a split and a merge spend %s in Cut with %d bytes, but %s without data: move the slow part to PrepareCut",
		slices.Min(large), largeShardBytes, small[1])
}

// partialCopyReportsNoPosition stops the network while node c, which has missed a split, copies a result.
func partialCopyReportsNoPosition(g *group) {
	g.elect(g.a, g.b)
	g.write(2*mediumShardBytes/keyCount, g.keys[:keyCount/2]...)
	left, _ := g.split(g.a, g.b)
	resume := g.traffic.stopAfter(mediumShardBytes / 2)
	defer resume()
	left.follow(g.c)
	left.await("the new copy to receive the data from before the split", g.traffic.stopped)
	for start := time.Now(); time.Since(start) < g.refusalWait; pause(g.ctx, pollInterval) {
		if s, _ := left.status(g.c); s.Held.Position != (shard.Position{}) {
			g.Fatalf("Status of a new copy with half of the data: got %+v, want the zero position", s.Held)
		}
	}
	if held := left.fence(g.c, left.epoch+1); held.Position != (shard.Position{}) {
		g.Fatalf("Fence of a new copy with half of the data: got %+v, want the zero position", held)
	}
	resume()
	left.elect(g.a, g.c)
	left.yield(g.c)
	left.elect(g.c, g.a)
	left.wantValues("after the node has missed a split")
}

// pause waits for the given time, or until ctx ends.
func pause(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}

// await polls until done returns true.
func (g *group) await(what string, done func() bool) {
	g.Helper()
	for start := time.Now(); !done(); pause(g.ctx, pollInterval) {
		if time.Since(start) > g.stallWait/2 { // before the check's context ends
			g.Fatalf("timed out waiting for %s", what)
		}
	}
}
