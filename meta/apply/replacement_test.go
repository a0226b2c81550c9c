package apply_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/raftgroup"
)

func TestReplacementMarksOnlyAdvance(t *testing.T) {
	const epoch = apply.InitialTerm + 1
	r := bootstrap(t, engine.NewMem(), 1, desctest.InSyncShard("in-sync in-sync witness", epoch))
	index := uint64(apply.InitialIndex)
	check := func(what string, cmd *kvpb.Command, want bool) {
		t.Helper()
		before := r.machine.Descriptor().Generation
		index++
		must(t, r.apply(t, false, entry(t, index, raftgroup.ProposalID{Node: 1, Seq: index}, cmd, nil)))
		if got := r.machine.Descriptor().Generation > before; got != want {
			t.Fatalf("%s: accepted %t, want %t", what, got, want)
		}
	}
	mark := func(id uint64, state metapb.ReplacementState, source uint64) *kvpb.Command {
		m := &kvpb.MarkReplacement{Source: source, Prepared: []uint64{source}, History: 9}
		m.Mark = &metapb.ReplacementMark{Id: id, State: state}
		return &kvpb.Command{Body: &kvpb.Command_ChangeShard{ChangeShard: &kvpb.ChangeShard{Replacement: m}}}
	}
	open := func(epoch, replica uint64) *kvpb.Command {
		l := &metapb.ShardLeader{Epoch: epoch, ReplicaId: replica, Position: &metapb.ShardPosition{Offset: 7}}
		c := &kvpb.SetShardLeader{Leader: l, ExpectedGeneration: r.machine.Descriptor().Generation}
		return &kvpb.Command{Body: &kvpb.Command_SetShardLeader{SetShardLeader: c}}
	}
	check("a cancellation before the first mark", mark(1, desc.Discarded, 0), true)
	check("a late start", mark(1, desc.Preparing, 0), false)
	check("a late stop", mark(1, desc.Stopped, 0), false)
	check("the next replacement", mark(2, desc.Preparing, 0), true)
	check("a late end of the previous one", mark(1, desc.Discarded, 0), false)
	check("a switch without a stop", mark(2, desc.Switched, 1), false)
	check("a stop for a source that does not lead", mark(2, desc.Stopped, 2), false)
	check("a stop for the leader", mark(2, desc.Stopped, 1), true)
	check("an election while stopped", open(epoch+1, 2), false)
	check("a switch to a witness", mark(2, desc.Switched, 3), false)
	check("the switch", mark(2, desc.Switched, 2), true)
	if got := r.machine.Descriptor().ShardLeader.History; got != 9 {
		t.Errorf("got history %d, want 9, which the new data has used", got)
	}
	check("a cancellation after the switch", mark(2, desc.Discarded, 0), false)
	check("new data in the former epoch", open(epoch, 2), false)
	check("a leader with former data", open(epoch+1, 1), false)
	check("a leader with the new data", open(epoch+1, 2), true)
	if got := r.machine.Descriptor().Shard.PromotedAt; got.GetOffset() != 7 {
		t.Errorf("got %v as the lowest position that may lead, want that of the first leader", got)
	}
}
