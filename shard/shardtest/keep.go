package shardtest

import (
	"bytes"
	"context"
	"errors"

	"github.com/cairndb/cairn/shard"
)

// keepChecks are for a shard.Keeper, and salvageChecks for a shard.Salvager.
var (
	keepChecks = []check{
		{"SetAsideKeepsDataAndEpoch", setAsideKeepsDataAndEpoch},
		{"CopyThatWasSetAsideIsRebuilt", copyThatWasSetAsideIsRebuilt},
	}
	salvageChecks = []check{{"SalvageCreatesWholeCopy", salvageCreatesWholeCopy}}
)

func (n *node) keeper() shard.Keeper { return n.Database.(shard.Keeper) }

// canKeep reports whether a node is a shard.Keeper.
func (g *group) canKeep(n *node) bool { return isKeeper(g.ctx, n.Database) }

func isKeeper(ctx context.Context, database any) bool {
	k, ok := database.(shard.Keeper)
	if !ok {
		return false
	}
	_, err := k.ListKept(ctx)
	return !errors.Is(err, errors.ErrUnsupported)
}

// isComplete reports whether an entry of ListKept belongs to a shard, and has all that an operator needs.
func isComplete(k shard.Kept, id shard.ID) bool {
	return k.Shard == id && k.Bytes != 0 && k.Location != "" && !k.Since.IsZero()
}

// wantKept returns what a node has set aside, and checks the number of those entries.
func (g *group) wantKept(n *node, want int, when string) []shard.Kept {
	g.Helper()
	all, err := n.keeper().ListKept(g.ctx)
	g.must("ListKept", n, err)
	if len(all) != want {
		g.Fatalf("ListKept on node %s %s: got %+v, want %d entries", n.name, when, all, want)
	}
	return all
}

func setAsideKeepsDataAndEpoch(g *group) {
	g.elect(g.a, g.b)
	g.put("a")
	g.fence(g.b, g.epoch+2)
	for range 2 {
		g.must("SetAside", g.b, g.b.keeper().SetAside(g.ctx, g.id, nil /* note */))
	}
	g.restartFrom(g.b, g.takeImage(g.b))
	if g.hasCopy(g.b) {
		g.Fatalf("node %s has a copy after SetAside", g.b.name)
	}
	if _, err := g.b.Fence(g.ctx, g.id, g.epoch+1); err == nil {
		g.Fatalf("node %s has forgotten its accepted epoch in SetAside", g.b.name)
	}
	g.must("Drop", g.b, g.b.Drop(g.ctx, g.id))
	g.must("DeleteKept of an unknown name", g.b, g.b.keeper().DeleteKept(g.ctx, ".."))
	kept := g.wantKept(g.b, 1, "after SetAside and Drop")[0]
	if !isComplete(kept, g.id) {
		g.Fatalf("ListKept: got %+v, want the shard %d, a size, a location and a time", kept, g.id)
	}
	g.must("DeleteKept", g.b, g.b.keeper().DeleteKept(g.ctx, kept.Name))
	g.wantKept(g.b, 0, "after DeleteKept")
}

func copyThatWasSetAsideIsRebuilt(g *group) {
	g.elect(g.a, g.b, g.c)
	g.put("a")
	g.awaitCaughtUp(g.b)
	g.must("SetAside", g.b, g.b.keeper().SetAside(g.ctx, g.id, nil /* note */))
	lost := g.copyFor(g.b)
	lost.Lost = true
	g.must("Follow", g.b, g.b.Follow(g.ctx, lost))
	g.fence(g.c, g.epoch+1) // so that the next write needs the new copy
	g.put("b")
	g.elect(g.b, g.c)
	g.wantValue("a", "a")
	g.wantValue("b", "b")
	g.wantKept(g.b, 1, "after the copy was rebuilt")
}

// salvageCreatesWholeCopy recovers both halves of a shard from a follower, which may not have applied its last records.
func salvageCreatesWholeCopy(g *group) {
	storage, ok := g.b.Database.(shard.Salvager)
	if r, isAgent := g.b.Database.(splittingRemote); !ok || isAgent && !r.canSalvage() {
		g.Skip("the database does not implement shard.Salvager")
	}
	g.elect(g.a, g.b)
	g.writeSome()
	at, note := g.fence(g.b, g.epoch+1).Position, []byte{0, '\n', 0xff}
	g.must("SetAside", g.b, storage.SetAside(g.ctx, g.id, note))
	g.must("Drop", g.a, g.a.Drop(g.ctx, g.id))
	kept := g.wantKept(g.b, 1, "after SetAside")[0]
	if !bytes.Equal(kept.Note, note) {
		g.Fatalf("ListKept: got the note %q, want %q", kept.Note, note)
	}
	halves := g.planSplit()
	for _, half := range halves.to {
		half.start, half.epoch = at, g.epoch+1
		to := shard.Part{ID: half.id, Span: half.span, Position: at}
		for range 2 {
			g.must("Salvage", g.b, storage.Salvage(g.ctx, to, []shard.KeptSpan{{Name: kept.Name, Span: half.span}}))
		}
	}
	g.restartFrom(g.b, g.takeImage(g.b))
	halves.wantResults(g.b, "after Salvage")
	for _, half := range halves.to {
		half.elect(g.b, g.c)
		half.wantValues("after Salvage")
		half.elect(g.c, g.b)
		half.wantValues("after it has copied a salvaged leader")
	}
	g.wantKept(g.b, 1, "after Salvage")
}
